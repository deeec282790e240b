package faults

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// A step is an operation's input to the Porcupine model. The model's state counts how many times a
// hold has begun or ended, so it is odd while the lock is held.
type step struct {
	kind   string
	number int    // for begins and ended, the state that must precede the step
	value  string // for read, the value that was returned
}

const begins = "begins"

// modelOf returns the sequential model of a lock that has these holds, in this order.
func modelOf(holds []hold) porcupine.Model {
	return porcupine.Model{
		Init: func() any { return 0 },
		Step: func(state, input, _ any) (legal bool, next any) {
			count := state.(int)
			holder := ""
			if held := count%2 == 1; held {
				holder = holds[count/2].value
			}

			switch s := input.(step); s.kind {
			case rejected:
				return holder != "", count
			case read:
				return holder == s.value, count
			default: // holds begin and end in etcd's order
				return count == s.number, count + 1
			}
		},
	}
}

// operations converts a lock's holds, reads and rejections to Porcupine operations.
func operations(records []record, holds []hold) (all []porcupine.Operation) {
	add := func(client int, s step, when bounds) {
		all = append(all, porcupine.Operation{
			ClientId: client,
			Input:    s,
			Call:     int64(when.earliest),
			Return:   int64(max(when.earliest, when.latest)),
		})
	}

	for i, held := range holds {
		add(held.client, step{kind: begins, number: 2 * i}, held.began)
		add(held.client, step{kind: ended, number: 2*i + 1}, held.ended)
	}
	for _, r := range records {
		if r.Kind == rejected || r.Kind == read {
			add(r.by.number, step{kind: r.Kind, value: r.Value}, bounds{earliest: r.From, latest: r.To})
		}
	}
	return all
}

// describe formats a lock's holds and records for a failure message.
func describe(records []record, holds []hold) string {
	var text strings.Builder
	for _, held := range holds {
		fmt.Fprintf(&text, "in etcd: %+v\n", held)
	}

	slices.SortFunc(records, func(a, b record) int { return int(a.From - b.From) })
	for _, r := range records {
		fmt.Fprintf(&text, "%v to %v: client %d %s, value %q, token %d, lost %t, error %q\n",
			time.Duration(r.From), time.Duration(r.To), r.by.number, r.Kind, r.Value, r.Token, r.Lost, r.Err)
	}
	return text.String()
}
