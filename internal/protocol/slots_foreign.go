package protocol

import (
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/queue"
)

// A ForeignKeyError is returned when another program is using one of a semaphore's keys.
type ForeignKeyError struct{ Key string }

func (e ForeignKeyError) Error() string {
	return fmt.Sprintf("key %q is not a semaphore key: in use by another program", e.Key)
}

// GRPCStatus makes [etcd.Classify] treat the error as permanent.
func (e ForeignKeyError) GRPCStatus() *status.Status {
	return status.New(codes.FailedPrecondition, e.Error())
}

// checkForeignKeys returns an error if another program wrote one of the slots or the queue entry,
// which may be nil.
func (s slots) checkForeignKeys(locks queue.Mirror, entry *mvccpb.KeyValue) error {
	// An entry without a lease is no error, because it is removed as abandoned.
	if entry != nil && entry.Lease != 0 {
		if _, _, _, ok := keys.ParseWaiter(s.name, string(entry.Value)); !ok {
			return ForeignKeyError{Key: string(entry.Key)}
		}
	}

	for key, kv := range locks.KVs {
		exists := kv.CreateRevision > 0 // a mirror may retain deleted keys
		_, _, hasSlotName := keys.SlotOf(key)
		genuine := hasSlotName && kv.Lease != 0
		if exists && !genuine {
			return ForeignKeyError{Key: key}
		}
	}
	return nil
}
