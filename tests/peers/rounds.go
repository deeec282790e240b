package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
)

// warmUpRound is the round whose samples are discarded. It may be shorter than the others.
const warmUpRound = 0

// A sampler takes one sample from a peer's clients.
type sampler[T any] func(p peer, clients []*client, round int) (T, error)

// interleave opens n clients for each peer and returns each peer's samples from rounds 1 to rounds.
// A round samples the peers one at a time in random order, so that neither a drift in the machine's
// speed nor the background work that one peer leaves behind consistently affects the same peer.
func interleave[T any](ctx context.Context, peers []peer, n, rounds int, sample sampler[T]) (samples [][]T, err error) {
	clients := make([][]*client, len(peers))
	defer func() { closeAll(clients...) }()
	for i, p := range peers {
		clients[i], err = p.open(ctx, n)
		if err != nil {
			return nil, fmt.Errorf("%v: %w", p, err)
		}
	}

	samples = make([][]T, len(peers))
	for round := range rounds + 1 {
		for _, i := range rand.Perm(len(peers)) {
			s, err := sample(peers[i], clients[i], round)
			if err != nil {
				return nil, fmt.Errorf("%v: %w", peers[i], err)
			}
			if round != warmUpRound {
				samples[i] = append(samples[i], s)
			}
		}
	}
	return samples, nil
}

// percentile returns the pth percentile of values by the nearest-rank method.
func percentile(values []float64, p int) float64 {
	sorted := slices.Sorted(slices.Values(values))
	rank := (len(values)*p + 99) / 100 // rounded up
	return sorted[rank-1]
}

// percentiles returns the pth percentile of each peer's samples.
func percentiles(samples [][]float64, p int) []float64 {
	values := make([]float64, len(samples))
	for i, s := range samples {
		values[i] = percentile(s, p)
	}
	return values
}
