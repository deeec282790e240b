package memetcd

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func (m *Member) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	c := m.cluster
	c.mu.Lock()
	defer c.mu.Unlock()

	if err := m.awaitRunning(ctx); err != nil {
		return nil, err
	}
	if _, err := c.sender(ctx, c.rules.fullPermissions); err != nil {
		return nil, err
	}

	header := m.header()
	return &pb.StatusResponse{
		Header:   header,
		Version:  c.config.Version,
		Leader:   c.leader.ID,
		RaftTerm: header.RaftTerm,
	}, nil
}

// Alarm activates, deactivates and lists NOSPACE alarms. While one is active, the cluster rejects
// lease grants and puts.
func (m *Member) Alarm(ctx context.Context, r *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	c := m.cluster
	c.mu.Lock()
	defer c.mu.Unlock()

	if err := m.awaitLeader(ctx); err != nil {
		return nil, err
	}

	caller, err := c.sender(ctx, c.rules.fullPermissions)
	if err != nil {
		return nil, err
	}
	if r.Action != pb.AlarmRequest_GET {
		if err := caller.mayManage(); err != nil && c.rules.fullPermissions {
			return nil, err
		}
		if r.Alarm != pb.AlarmType_NOSPACE {
			return nil, status.Error(codes.Unimplemented, "memetcd: the only alarm is NOSPACE")
		}
	}

	resp := &pb.AlarmResponse{Header: m.header()}
	report := func(member uint64) {
		resp.Alarms = append(resp.Alarms, &pb.AlarmMember{MemberID: member, Alarm: pb.AlarmType_NOSPACE})
	}

	switch r.Action {
	case pb.AlarmRequest_GET:
		for _, member := range sortedKeys(c.noSpace) {
			report(member)
		}
	case pb.AlarmRequest_ACTIVATE:
		c.noSpace[r.MemberID] = true
		report(r.MemberID)
	case pb.AlarmRequest_DEACTIVATE:
		if c.noSpace[r.MemberID] {
			delete(c.noSpace, r.MemberID)
			report(r.MemberID)
		}
	}
	return resp, nil
}
