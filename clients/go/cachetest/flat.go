package cachetest

import (
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// asBatch returns the batch that a flat request means. The client accepts the response to that batch.
func asBatch(f *driver.FlatRequest) (*driver.ExchangeRequest, error) {
	batch := &driver.ExchangeRequest{BatchId: f.GetBatchId(), DeadlineMs: f.GetDeadlineMs(), Attempt: &pb.Attempt{RequestId: f.GetRequestId()}}
	key, ttl, operation := f.GetKey(), float64(f.GetTtlMs())/1_000, &driver.KeyOperation{}
	batch.Batch = &driver.ExchangeRequest_Operations{Operations: &driver.KeyOperations{Operations: []*driver.KeyOperation{operation}}}
	switch f.GetKind() {
	case driver.FlatKind_FLAT_KIND_GET:
		batch.Batch = &driver.ExchangeRequest_Get{Get: &driver.GetColumns{Keys: []string{key}}}
	case driver.FlatKind_FLAT_KIND_GET_OR_LEASE:
		batch.Batch = &driver.ExchangeRequest_Get{Get: &driver.GetColumns{Keys: []string{key}, Lease: &driver.LeaseOptions{}}}
	case driver.FlatKind_FLAT_KIND_SET:
		batch.Batch = &driver.ExchangeRequest_Set{Set: &driver.SetColumns{Keys: []string{key}, Values: [][]byte{f.Value}, TtlMs: []uint64{f.GetTtlMs()}}}
	case driver.FlatKind_FLAT_KIND_SET_IF_ABSENT:
		operation.Operation = &driver.KeyOperation_Set{Set: &driver.SetRequest{
			Key: key, Value: f.Value, TtlSeconds: ttl, StaleSeconds: float64(f.GetFirst()) / 1_000,
			Condition: &driver.SetRequest_IfAbsent{IfAbsent: true},
		}}
	case driver.FlatKind_FLAT_KIND_DELETE:
		operation.Operation = &driver.KeyOperation_Delete{Delete: &driver.DeleteRequest{Key: key}}
	case driver.FlatKind_FLAT_KIND_TOUCH:
		operation.Operation = &driver.KeyOperation_Touch{Touch: &pb.TouchRequest{Key: key, TtlSeconds: ttl}}
	case driver.FlatKind_FLAT_KIND_INCREMENT:
		operation.Operation = &driver.KeyOperation_Increment{Increment: &pb.IncrementRequest{Key: key, Delta: f.GetFirst(), TtlSeconds: ttl}}
	case driver.FlatKind_FLAT_KIND_RATE_LIMIT:
		operation.Operation = &driver.KeyOperation_RateLimit{RateLimit: &pb.RateLimitRequest{
			Key: key, Limit: uint32(f.GetFirst()), PeriodSeconds: ttl, Burst: new(uint32(f.GetSecond())), Cost: new(uint32(f.GetThird())),
		}}
	case driver.FlatKind_FLAT_KIND_KEY_RPC:
		tag := protowire.AppendTag(nil, protowire.Number(f.GetFirst()), protowire.BytesType)
		return batch, proto.Unmarshal(protowire.AppendBytes(tag, f.Value), operation)
	case driver.FlatKind_FLAT_KIND_COLLECTION_RPC, driver.FlatKind_FLAT_KIND_HASH_GET, driver.FlatKind_FLAT_KIND_HASH_SET:
		operation.Operation = &driver.KeyOperation_Collection{}
	default:
		return nil, invalid("the fake does not know " + f.GetKind().String())
	}
	return batch, nil
}
