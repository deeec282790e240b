// Package top implements `locker top`, a live view of locks and jobs.
//
// A monitor runs the goroutines that talk to etcd. They maintain a mirror of the selected keys and
// poll the leases of the holders on the screen. A view, which sends no requests, folds a snapshot
// of the mirror into rows and draws them.
//
// A scan reads all selected keys, and is needed after each gap, a period in which the watch may
// have missed events. A blocker is a key without a lease that has the name of a lock, so that the
// lock's waiters can't acquire it. The door of a read-write lock is the key that a writer acquires
// before it waits for the readers to leave. A reader that has to wait queues for the door too.
package top
