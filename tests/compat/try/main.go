// Command try calls Lock once, and prints the Report's Msg and the lock's value. Tests build it
// with the previous release.
//
//	try ENDPOINTS NAME
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/PumpkinSeed/locker"
)

func main() {
	if err := try(strings.Split(os.Args[1], ","), os.Args[2]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func try(endpoints []string, name string) error {
	const timeout, ttl = 10, 60 // seconds
	client, err := locker.New(endpoints, timeout, ttl, context.Background())
	if err != nil {
		return err
	}

	r := client.Lock(name, "earlier", nil)
	value, err := client.Get(name)
	fmt.Println(r.Msg, value)
	return errors.Join(r.Err, err, client.Close())
}
