package dial

import (
	"slices"

	"google.golang.org/grpc"
)

// A Link is a dial option that connects to a test's server, over a network that the test can cut.
// Package lockertest implements it.
type Link interface {
	grpc.DialOption

	// Fork returns a Link to the same server that is cut independently.
	Fork() Link
}

// findLink returns the Link among options and its index, or nil and -1.
func findLink(options []grpc.DialOption) (Link, int) {
	for i, option := range options {
		if link, ok := option.(Link); ok {
			return link, i
		}
	}
	return nil, -1
}

// forkLink returns options with a fork in place of their Link, and that fork, which is nil if they
// have no Link. A test can then cut off one of several clients that have the same configuration.
func forkLink(options []grpc.DialOption) ([]grpc.DialOption, Link) {
	link, i := findLink(options)
	if link == nil {
		return options, nil
	}

	fork := link.Fork()
	options = slices.Clone(options)
	options[i] = fork
	return options, fork
}
