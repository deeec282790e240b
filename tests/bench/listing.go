package main

import (
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// listing compares Holders with a single plain range read of the same locks, alternating between
// the two.
func listing() {
	const prefix = "bench/listing/"
	n, rounds := 50_000, 15
	if *quick {
		n, rounds = 5_000, 3
	}
	holder, reader := newLocker(etcd), newLocker(etcd)
	each(n, func(i int) { check(holder.Lock(fmt.Sprint(prefix, i), "web-1:4711", nil).Err) })
	plain, err := clientv3.New(etcd)
	check(err)
	timed := func(count func() int) float64 {
		began := time.Now()
		if found := count(); found != n {
			check(fmt.Errorf("listed %d of %d locks", found, n))
		}
		return time.Since(began).Seconds() * 1000
	}
	var ours, theirs []float64
	for range rounds {
		ours = append(ours, timed(func() int {
			list, err := reader.Holders(ctx, prefix)
			check(err)
			return len(list)
		}))
		theirs = append(theirs, timed(func() int {
			resp, err := plain.Get(ctx, prefix, clientv3.WithPrefix())
			check(err)
			return len(resp.Kvs)
		}))
	}
	header("locks", "Holders, ms", "range read, ms", "ratio")
	a, b := quantile(ours, 0.5), quantile(theirs, 0.5)
	row(fmt.Sprint(n), fmt.Sprintf("%.0f", a), fmt.Sprintf("%.0f", b), fmt.Sprintf("%.1f", a/b))
	check(plain.Close())
	check(reader.Close())
	check(holder.Close())
}
