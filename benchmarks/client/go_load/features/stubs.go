package main

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "cacheservice/v1"
)

// inBatches calls with as many keys at a time as a request may have.
func inBatches(send func(ctx context.Context, keys []string) int) call {
	return func(ctx context.Context, in *input) (items int) {
		for keys := range slices.Chunk(in.keys, 10_000) {
			items += send(ctx, keys)
		}
		return items
	}
}

func isStored(response *pb.SetResponse) bool {
	return response.GetOutcome() == pb.SetOutcome_SET_OUTCOME_STORED
}

func isDeleted(response *pb.DeleteResponse) bool {
	return response.GetOutcome() == pb.DeleteOutcome_DELETE_OUTCOME_DELETED
}

func stubCalls(address string) map[string]call {
	connection := must(grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials())))
	c, collections := pb.NewCacheServiceClient(connection), pb.NewCollectionServiceClient(connection)
	topics, seconds, ifAbsent := pb.NewTopicServiceClient(connection), ttl.Seconds(), &pb.SetRequest_IfAbsent{IfAbsent: true}
	return map[string]call{
		"get": func(ctx context.Context, in *input) int {
			return len(must(c.Get(ctx, &pb.GetRequest{Key: in.key})).Value)
		},
		"set": func(ctx context.Context, in *input) int {
			return one(isStored(must(c.Set(ctx, &pb.SetRequest{Key: in.key, Value: in.value, TtlSeconds: seconds}))))
		},
		"set, if absent": func(ctx context.Context, in *input) int {
			return one(isStored(must(c.Set(ctx, &pb.SetRequest{Key: in.key, Value: in.value, TtlSeconds: seconds, Condition: ifAbsent}))))
		},
		"delete": func(ctx context.Context, in *input) int {
			return one(isDeleted(must(c.Delete(ctx, &pb.DeleteRequest{Key: in.key}))))
		},
		"touch": func(ctx context.Context, in *input) int {
			return one(must(c.Touch(ctx, &pb.TouchRequest{Key: in.key, TtlSeconds: seconds})).Outcome == pb.TouchOutcome_TOUCH_OUTCOME_TOUCHED)
		},
		"incr": func(ctx context.Context, in *input) int {
			return one(must(c.Increment(ctx, &pb.IncrementRequest{Key: in.key, Delta: 1})).Value > 0)
		},
		"rate_limit": func(ctx context.Context, in *input) int {
			return one(must(c.RateLimit(ctx, &pb.RateLimitRequest{Key: in.key, Limit: 100_000, PeriodSeconds: 86_400})).Allowed)
		},
		"lock": func(ctx context.Context, in *input) int {
			lock := pb.LockKind_LOCK_KIND_EXCLUSIVE
			held := must(c.Set(ctx, &pb.SetRequest{Key: in.key, TtlSeconds: 30, ExactTtl: true, Lock: lock, Condition: ifAbsent}))
			return one(isStored(held) && isDeleted(must(c.Delete(ctx, &pb.DeleteRequest{Key: in.key, IfVersion: &held.Version}))))
		},
		"get_or_load": func(ctx context.Context, in *input) int {
			return len(must(c.GetOrLease(ctx, &pb.GetOrLeaseRequest{Key: in.key})).Value)
		},
		"get_or_load, a miss": func(ctx context.Context, in *input) int {
			token := must(c.GetOrLease(ctx, &pb.GetOrLeaseRequest{Key: in.key})).LeaseToken
			stored := must(c.Set(ctx, &pb.SetRequest{Key: in.key, Value: in.value, TtlSeconds: seconds, LeaseToken: token}))
			return one(len(token) > 0 && isStored(stored)) * in.size
		},
		"get_many": inBatches(func(ctx context.Context, keys []string) int {
			results := must(c.BatchGet(ctx, &pb.BatchGetRequest{Keys: keys})).Results
			return count(results, func(each *pb.GetResult) bool { return len(each.GetResponse().GetValue()) > 0 })
		}),
		"set_many": inBatches(func(ctx context.Context, keys []string) int {
			requests := make([]*pb.SetRequest, len(keys))
			for index, key := range keys {
				requests[index] = &pb.SetRequest{Key: key, Value: smallValue}
			}
			results := must(c.BatchSet(ctx, &pb.BatchSetRequest{Requests: requests})).Results
			return count(results, func(each *pb.SetResult) bool { return isStored(each.GetResponse()) })
		}),
		"delete_many": inBatches(func(ctx context.Context, keys []string) int {
			results := must(c.BatchDelete(ctx, &pb.BatchDeleteRequest{Keys: keys})).Results
			return count(results, func(each *pb.DeleteResult) bool { return isDeleted(each.GetResponse()) })
		}),
		"invalidate_tag": func(ctx context.Context, in *input) int {
			return int(must(c.InvalidateTag(ctx, &pb.InvalidateTagRequest{Tag: in.key})).Removed)
		},
		"invalidate_prefix": func(ctx context.Context, in *input) int {
			return int(must(c.InvalidatePrefix(ctx, &pb.InvalidatePrefixRequest{Prefix: in.key + ":"})).Removed)
		},
		"scan": func(ctx context.Context, in *input) (items int) {
			for request := (&pb.ScanRequest{Prefix: in.key + ":", PageSize: page}); ; {
				response := must(c.Scan(ctx, request))
				items += len(response.Entries)
				if request.PageToken = response.NextPageToken; request.PageToken == "" {
					return items
				}
			}
		},
		"publish": func(ctx context.Context, in *input) (items int) {
			messages := must(topics.Subscribe(ctx, &pb.SubscribeRequest{Topic: in.key}))
			must(messages.Recv()) // The first heartbeat confirms the subscription.
			for range in.size {
				must(topics.Publish(ctx, &pb.PublishRequest{Topic: in.key, Value: smallValue}))
				message := must(messages.Recv())
				for message.GetHeartbeat() != nil {
					message = must(messages.Recv())
				}
				items += one(len(message.GetValue()) > 0)
			}
			return items
		},
		"hash.set": func(ctx context.Context, in *input) int {
			fields := []*pb.HashField{{Name: "new", Value: smallValue}}
			return int(must(collections.HashSet(ctx, &pb.HashSetRequest{Key: in.key, Fields: fields})).Added)
		},
		"hash.get": func(ctx context.Context, in *input) int {
			return len(must(collections.HashGet(ctx, &pb.HashGetRequest{Key: in.key, Names: []string{member}})).Fields[0].Value)
		},
		"hash.all": func(ctx context.Context, in *input) int {
			return len(must(collections.HashGet(ctx, &pb.HashGetRequest{Key: in.key})).Fields)
		},
		"list.push": func(ctx context.Context, in *input) int {
			return int(must(collections.ListPush(ctx, &pb.ListPushRequest{Key: in.key, Elements: [][]byte{smallValue}})).State.Size) - in.size
		},
		"list.pop": func(ctx context.Context, in *input) int {
			return len(must(collections.ListPop(ctx, &pb.ListPopRequest{Key: in.key})).Elements)
		},
		"list.range": func(ctx context.Context, in *input) int {
			return len(must(collections.ListRange(ctx, &pb.ListRangeRequest{Key: in.key, Count: uint32(in.size / 2)})).Elements)
		},
		"unsorted_set.add": func(ctx context.Context, in *input) int {
			return int(must(collections.SetAdd(ctx, &pb.SetAddRequest{Key: in.key, Members: []string{"new"}})).Added)
		},
		"unsorted_set.contains": func(ctx context.Context, in *input) int {
			return one(must(collections.SetContains(ctx, &pb.SetContainsRequest{Key: in.key, Members: []string{member}})).Found[0])
		},
		"unsorted_set.members": func(ctx context.Context, in *input) int {
			return len(must(collections.SetMembers(ctx, &pb.SetMembersRequest{Key: in.key})).Members)
		},
		"sorted_set.add": func(ctx context.Context, in *input) int {
			members := []*pb.ScoredMember{{Member: "new", Score: 9.5}}
			return int(must(collections.SortedSetAdd(ctx, &pb.SortedSetAddRequest{Key: in.key, Members: members})).Added)
		},
		"sorted_set.incr": func(ctx context.Context, in *input) int {
			request := &pb.SortedSetIncrementRequest{Key: in.key, Member: member, Delta: 1}
			return one(must(collections.SortedSetIncrement(ctx, request)).Score > 10)
		},
		"sorted_set.range": func(ctx context.Context, in *input) int {
			ranks := &pb.SortedSetRangeRequest_Ranks{Ranks: &pb.RankRange{Count: uint32(in.size / 2)}}
			return len(must(collections.SortedSetRange(ctx, &pb.SortedSetRangeRequest{Key: in.key, Which: ranks})).Scores)
		},
	}
}
