package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"github.com/PumpkinSeed/locker"
)

// editTTL is how long an order stays locked after the editor's last request. Editors should extend
// the lock every third of this time, so that one failed request doesn't cost them the lock.
const editTTL = time.Minute

// userHeader names the caller. The example assumes that an authenticating proxy sets it.
const userHeader = "X-User"

var (
	errBadRequest = errors.New("bad request")
	errNotOwner   = errors.New("the lock belongs to another user")
)

// beginEdit locks an order for a user and responds with the lock's token. The lock is detached, so
// it survives this replica and any replica can extend or release it. It is the same lock that
// shop.ship acquires, so an order can't be shipped while someone is editing it.
func (s *shop) beginEdit(w http.ResponseWriter, r *http.Request) {
	user := r.Header.Get(userHeader)
	if user == "" {
		http.Error(w, "missing header "+userHeader, http.StatusBadRequest)
		return
	}

	name := orderLock(r.PathValue("id"))
	token, err := acquireDetached(r.Context(), s.locks, name, user, editTTL)

	var denied locker.LockDenied
	switch {
	case errors.Is(err, locker.ErrInvalidName), errors.Is(err, locker.ErrInvalidValue):
		http.Error(w, err.Error(), http.StatusBadRequest)
	case errors.As(err, &denied):
		holder := cmp.Or(denied.Holder(), "someone else")
		http.Error(w, "the order is locked by "+holder, http.StatusConflict)
	case err != nil:
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
	default:
		w.WriteHeader(http.StatusCreated)
		fmt.Fprintln(w, token)
	}
}

// acquireDetached acquires a lock that expires after ttl, and returns its token.
func acquireDetached(
	ctx context.Context, client locker.Client, name, user string, ttl time.Duration,
) (token int64, err error) {
	report := client.TryLock(ctx, name, user)
	if report.Err != nil {
		return 0, report.Err // a LockDenied if the lock is already held
	}
	defer report.Unlock() // in case Detach rejects the TTL; does nothing once the lock is detached

	return report.Detach(ctx, ttl)
}

// extendEdit restarts the TTL of an edit lock.
func (s *shop) extendEdit(w http.ResponseWriter, r *http.Request) {
	name, token, err := s.callersLock(r)
	if err != nil {
		respondToEditor(w, err)
		return
	}

	_, err = s.locks.Extend(r.Context(), name, token)
	respondToEditor(w, err)
}

// endEdit releases an edit lock.
func (s *shop) endEdit(w http.ResponseWriter, r *http.Request) {
	name, token, err := s.callersLock(r)
	if err != nil {
		respondToEditor(w, err)
		return
	}

	err = s.locks.Release(r.Context(), name, token)
	respondToEditor(w, err)
}

// callersLock returns the lock and the token that a request names, after checking that the caller
// owns them. Tokens are easy to guess, so knowing one proves nothing. The check doesn't race with
// a later Extend or Release, because a new holder always has a new token.
func (s *shop) callersLock(r *http.Request) (name string, token int64, err error) {
	user := r.Header.Get(userHeader)
	if user == "" {
		return "", 0, fmt.Errorf("%w: missing header %s", errBadRequest, userHeader)
	}

	token, err = strconv.ParseInt(r.PathValue("token"), 10, 64)
	if err != nil || token <= 0 {
		return "", 0, fmt.Errorf("%w: the token must be a positive integer", errBadRequest)
	}

	name = orderLock(r.PathValue("id"))
	holder, err := s.locks.Holder(r.Context(), name)
	switch {
	case errors.As(err, new(locker.LockNotFound)):
		return "", 0, locker.ErrLost // the lock has expired or was released
	case err != nil:
		return "", 0, err
	case holder.Token != token:
		return "", 0, locker.ErrLost // the token is not from the current acquisition
	case holder.Value != user:
		return "", 0, errNotOwner
	}
	return name, token, nil
}

// respondToEditor reports the result of extending or releasing an edit lock.
func respondToEditor(w http.ResponseWriter, err error) {
	switch {
	case err == nil:
		w.WriteHeader(http.StatusNoContent)
	case errors.Is(err, errBadRequest), errors.Is(err, locker.ErrInvalidName):
		http.Error(w, err.Error(), http.StatusBadRequest)
	case errors.Is(err, errNotOwner):
		http.Error(w, err.Error(), http.StatusForbidden)
	case errors.Is(err, locker.ErrLost):
		http.Error(w, "the lock has expired or was released", http.StatusGone)
	default: // the outcome is unknown, and the request is safe to retry
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
	}
}
