package cachetest

import (
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "cacheservice/v1"
)

// asBatch returns the batch that a flat request means. The client accepts the response to that batch.
func asBatch(f *pb.FlatRequest) (*pb.ExchangeRequest, error) {
	batch := &pb.ExchangeRequest{BatchId: f.GetBatchId(), DeadlineMs: f.GetDeadlineMs(), Attempt: &pb.Attempt{RequestId: f.GetRequestId()}}
	key, ttl, operation := f.GetKey(), float64(f.GetTtlMs())/1_000, &pb.KeyOperation{}
	batch.Batch = &pb.ExchangeRequest_Operations{Operations: &pb.KeyOperations{Operations: []*pb.KeyOperation{operation}}}
	switch f.GetKind() {
	case pb.FlatKind_FLAT_KIND_GET:
		batch.Batch = &pb.ExchangeRequest_Get{Get: &pb.GetColumns{Keys: []string{key}}}
	case pb.FlatKind_FLAT_KIND_GET_OR_LEASE:
		batch.Batch = &pb.ExchangeRequest_Get{Get: &pb.GetColumns{Keys: []string{key}, Lease: &pb.LeaseOptions{}}}
	case pb.FlatKind_FLAT_KIND_SET:
		batch.Batch = &pb.ExchangeRequest_Set{Set: &pb.SetColumns{Keys: []string{key}, Values: [][]byte{f.Value}, TtlMs: []uint64{f.GetTtlMs()}}}
	case pb.FlatKind_FLAT_KIND_SET_IF_ABSENT:
		operation.Operation = &pb.KeyOperation_Set{Set: &pb.SetRequest{
			Key: key, Value: f.Value, TtlSeconds: ttl, StaleSeconds: float64(f.GetFirst()) / 1_000,
			Condition: &pb.SetRequest_IfAbsent{IfAbsent: true},
		}}
	case pb.FlatKind_FLAT_KIND_DELETE:
		operation.Operation = &pb.KeyOperation_Delete{Delete: &pb.DeleteRequest{Key: key}}
	case pb.FlatKind_FLAT_KIND_TOUCH:
		operation.Operation = &pb.KeyOperation_Touch{Touch: &pb.TouchRequest{Key: key, TtlSeconds: ttl}}
	case pb.FlatKind_FLAT_KIND_INCREMENT:
		operation.Operation = &pb.KeyOperation_Increment{Increment: &pb.IncrementRequest{Key: key, Delta: f.GetFirst(), TtlSeconds: ttl}}
	case pb.FlatKind_FLAT_KIND_RATE_LIMIT:
		operation.Operation = &pb.KeyOperation_RateLimit{RateLimit: &pb.RateLimitRequest{
			Key: key, Limit: uint32(f.GetFirst()), PeriodSeconds: ttl, Burst: new(uint32(f.GetSecond())), Cost: new(uint32(f.GetThird())),
		}}
	case pb.FlatKind_FLAT_KIND_KEY_RPC:
		tag := protowire.AppendTag(nil, protowire.Number(f.GetFirst()), protowire.BytesType)
		return batch, proto.Unmarshal(protowire.AppendBytes(tag, f.Value), operation)
	default:
		return nil, invalid("the fake does not know " + f.GetKind().String())
	}
	return batch, nil
}
