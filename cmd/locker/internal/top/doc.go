// Package top implements `locker top`, a live view of locks and jobs.
//
// A monitor runs the goroutines that talk to etcd. They maintain a mirror of the selected keys and
// poll the leases of the holders on the screen. A view, which sends no requests, folds a snapshot
// of the mirror into rows and draws them.
package top
