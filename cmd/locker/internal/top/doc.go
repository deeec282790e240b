// Package top implements `locker top`, a live view of locks and jobs.
//
// A monitor runs the goroutines that talk to etcd. They maintain a mirror of the selected keys and
// poll the leases of the holders on the screen. A view, which sends no requests, folds a snapshot
// of the mirror into rows and draws them. Folding groups all keys of one lock, semaphore or Share
// into one row. A Share divides partitions, which are the slots of a semaphore, among replicas. A
// holder is unresponsive if its lease's keepalive is overdue. A detached lock gets no keepalives.
//
// A scan reads all selected keys, and is needed after each gap, a period in which the watch may
// have missed events. The opening of the watch counts as the first gap. A scan covers the gaps that
// were reported before it began, and the mirror is loaded once a scan has succeeded. During any
// read of keys, the mirror's journal records each key's last event, which the read may have missed.
// Between reads the journal is nil, which turns recording off.
//
// A blocker is a key without a lease that has the name of a lock, so that the lock's waiters can't
// acquire it. The door of a read-write lock is the key that a writer acquires before it waits for
// the readers to leave. A reader that has to wait queues for the door too.
package top
