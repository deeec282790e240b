package lockertest

import _ "unsafe" // for go:linkname

// neverDone is the Done channel of the context that the etcd client wraps around each watch. The
// etcd client never closes it, and creates it at program startup, outside any synctest bubble. A
// goroutine that blocks on such a channel keeps its bubble's clock from advancing, which would hang
// the test.
//
// A nil channel is never closed either, but package context does not start a goroutine to wait on
// it.
//
//go:linkname neverDone go.etcd.io/etcd/client/v3.valCtxCh
var neverDone chan struct{}

func init() { neverDone = nil }
