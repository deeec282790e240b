package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
)

const (
	firstPort = 10000
	blockSize = 32 // ports that one cluster may use

	// One port reserves the block, and each member needs three. With -split-http it needs a fourth,
	// so fewer members fit.
	maxMembers = (blockSize - 1) / 3
)

// ports is a block of ports below the kernel's ephemeral range, so that a killed member finds its
// ports still free when it restarts. A listener on the first port reserves the block.
type ports struct {
	guard net.Listener
	next  int // the first port that hasn't been tried
	end   int // the first port after the block
}

// reservePorts reserves the first free block, starting from a random one.
func reservePorts() (*ports, error) {
	blocks := (firstEphemeralPort() - firstPort) / blockSize
	start := rand.IntN(blocks)
	for i := range blocks {
		block := (start + i) % blocks
		first := firstPort + block*blockSize
		guard, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", first))
		if err == nil {
			return &ports{guard: guard, next: first + 1, end: first + blockSize}, nil
		}
	}
	return nil, errors.New("no free ports")
}

// firstEphemeralPort returns the start of the kernel's ephemeral range.
func firstEphemeralPort() int {
	const linuxDefault = 32768

	var port int
	if s, err := os.ReadFile("/proc/sys/net/ipv4/ip_local_port_range"); err == nil {
		fmt.Sscan(string(s), &port)
	}
	if port < firstPort+blockSize {
		return linuxDefault // the range is unknown, or leaves no room for a block
	}
	return port
}

// three returns the next three free addresses in the block, which is what one member needs.
func (p *ports) three() (a, b, c string, err error) {
	var free [3]string
	for i := range free {
		free[i], err = p.one()
		if err != nil {
			return "", "", "", err
		}
	}
	return free[0], free[1], free[2], nil
}

// one returns the next free address in the block.
func (p *ports) one() (string, error) {
	for p.next < p.end {
		addr := fmt.Sprintf("127.0.0.1:%d", p.next)
		p.next++

		l, err := net.Listen("tcp", addr)
		if err == nil {
			l.Close()
			return addr, nil
		}
	}
	return "", fmt.Errorf("%w: a whole block of ports", errAddressInUse)
}

func (p *ports) release() { p.guard.Close() }
