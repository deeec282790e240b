package locker

import (
	"context"
	"reflect"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// A caller records in a context which locks its user holds, for ReportFromContext and for
// self-deadlock detection.
type caller struct {
	one Report                    // the lock, unless the context belongs to DoAll
	all map[string]callbackReport // DoAll's locks, by name

	ctx   context.Context // canceled when the lock is no longer held
	outer *caller         // from the parent context; nil if there is none
}

type callerKey struct{}

// callerOf returns the innermost caller that ctx carries, or nil.
func callerOf(ctx context.Context) *caller {
	c, _ := ctx.Value(callerKey{}).(*caller)
	return c
}

// attachTo returns a copy of ctx that carries c.
func (c *caller) attachTo(ctx context.Context) context.Context {
	c.outer = callerOf(ctx)
	c.ctx = context.WithValue(ctx, callerKey{}, c)
	return c.ctx
}

// candidate returns the only Report in c that can be for the given name, or the zero Report.
func (c *caller) candidate(name string) Report {
	if c.all != nil {
		return c.all[name].Report
	}
	return c.one
}

// checkCaller returns ErrHeldByCaller if ctx comes from a holder of the lock and is canceled along
// with the holder's context. A plain lock, a semaphore and a read-write lock can have the same
// name, so the name of the wait queue tells them apart. slots is the size of a semaphore, of which
// the caller must hold every slot, and 1 for other locks. The readers of a read-write lock count as
// holders too.
func (c Client) checkCaller(ctx context.Context, name, queue string, slots int) error {
	held := map[int]bool{} // by slot, because several contexts can carry the same one

	// Each enclosing callback or Report.Context has recorded its locks in the context.
	for holder := callerOf(ctx); holder != nil; holder = holder.outer {
		r := holder.candidate(name)
		hold, client := r.acquisition()
		if client != c.client || keys.WaitOf(hold.Name) != queue {
			continue // no lock (client is nil), another client's lock, or another lock
		}
		if r.Slot >= slots || !r.Held() {
			continue // a slot of a larger semaphore with the same name, or no longer held
		}

		held[r.Slot] = true
		if len(held) < slots {
			continue // someone else may release one of the other slots
		}
		if canceledWith(ctx, holder.ctx) {
			return ErrHeldByCaller
		}

		// A context from context.WithoutCancel can outlive the acquisition, so the call may
		// legitimately wait for the release. With a context that can be canceled, it is unclear
		// whether that is the intent.
		if ctx.Done() != nil {
			c.core.Log().Warn("locker: possible self-deadlock: caller already holds this lock",
				"key", hold.Name)
		}
	}
	return nil
}

// canceledWith reports whether ctx is derived from ancestor and is canceled along with it.
func canceledWith(ctx, ancestor context.Context) bool {
	for ctx != ancestor {
		ctx = cancelingParent(ctx)
		if ctx == nil {
			return false
		}
	}
	return true
}

// cancelingParent returns the parent of ctx if that cancels ctx, and otherwise nil. It relies on
// every type in package context, except WithoutCancel's, keeping its parent in an embedded Context
// field.
func cancelingParent(ctx context.Context) context.Context {
	v := reflect.Indirect(reflect.ValueOf(ctx))
	if v.Kind() != reflect.Struct {
		return nil
	}
	embedded := v.FieldByName("Context")
	if !embedded.IsValid() || !embedded.CanInterface() {
		return nil
	}
	parent, _ := embedded.Interface().(context.Context)
	if parent == nil {
		return nil
	}

	// A type from another package, such as os/signal, may override Done.
	if v.Type().PkgPath() != "context" && ctx.Done() != parent.Done() {
		return nil
	}
	return parent
}
