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
	n := fullOrQuick(50_000, 5_000)
	rounds := fullOrQuick(15, 3)

	holder, reader := newLocker(etcd), newLocker(etcd)
	each(n, func(i int) {
		report := holder.Lock(fmt.Sprint(prefix, i), "web-1:4711", nil)
		check(report.Err)
	})
	plain, err := clientv3.New(etcd)
	check(err)

	listHolders := func() int {
		list, err := reader.Holders(ctx, prefix)
		check(err)
		return len(list)
	}
	readRange := func() int {
		resp, err := plain.Get(ctx, prefix, clientv3.WithPrefix())
		check(err)
		return len(resp.Kvs)
	}

	var ours, theirs []float64
	for range rounds {
		ours = append(ours, timeListing(listHolders, n))
		theirs = append(theirs, timeListing(readRange, n))
	}

	ratio := median(ours) / median(theirs)
	header("locks", "Holders, ms", "range read, ms", "ratio")
	row(fmt.Sprint(n), cell(median(ours), 0), cell(median(theirs), 0), cell(ratio, 1))

	check(plain.Close())
	check(reader.Close())
	check(holder.Close())
}

// timeListing returns how many milliseconds list takes. It must find the given number of locks.
func timeListing(list func() (found int), want int) float64 {
	began := time.Now()
	if found := list(); found != want {
		check(fmt.Errorf("listed %d of %d locks", found, want))
	}
	return milliseconds(time.Since(began))
}
