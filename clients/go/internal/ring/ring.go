// Package ring maps keys to their primaries by consistent hashing (Karger et al., STOC 1997), as the nodes do.
package ring

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/zeebo/xxh3"

	pb "cacheservice/v1"
)

// Ring is immutable. Its zero value has no members.
type Ring struct {
	Members []*pb.Member // The members that own keys.
	epoch   uint64
	tokens  []uint64
	owners  []int // For each token, an index into Members.
	// The namespaces whose keys all have the position of the name.
	colocated []string
}

// New computes the ring of a topology.
func New(topology *pb.Topology) Ring {
	r := Ring{epoch: topology.GetRingEpoch()}
	owners := map[uint64]int{}
	for _, member := range topology.GetMembers() {
		if ownsKeys(member) {
			for i := range int(cmp.Or(member.VirtualNodes, topology.VirtualNodes) * member.Weight) {
				token := xxh3.HashString(member.NodeId + "#" + strconv.Itoa(i))
				r.tokens, owners[token] = append(r.tokens, token), len(r.Members)
			}
			r.Members = append(r.Members, member)
			r.colocated = append(r.colocated, member.Colocated...)
		}
	}
	slices.Sort(r.colocated)
	r.colocated = slices.Compact(r.colocated)
	slices.Sort(r.tokens)
	for _, token := range r.tokens {
		r.owners = append(r.owners, owners[token])
	}
	return r
}

// Update returns the ring of a topology. It shares the tokens if only addresses or states have changed.
func (r Ring) Update(topology *pb.Topology) Ring {
	members := slices.DeleteFunc(slices.Clone(topology.GetMembers()), func(m *pb.Member) bool { return !ownsKeys(m) })
	sameID := func(a, b *pb.Member) bool { return a.NodeId == b.NodeId }
	if topology.GetRingEpoch() != r.epoch || !slices.EqualFunc(members, r.Members, sameID) {
		return New(topology)
	}
	r.Members = members
	return r
}

func ownsKeys(member *pb.Member) bool {
	switch member.State {
	case pb.MemberState_MEMBER_STATE_ALIVE, pb.MemberState_MEMBER_STATE_WARMING, pb.MemberState_MEMBER_STATE_SUSPECT:
		return member.Phase == pb.MemberPhase_MEMBER_PHASE_WARMING || member.Phase == pb.MemberPhase_MEMBER_PHASE_SERVING
	}
	return false
}

// Find returns the index of the first accepted member clockwise from the key, or -1. The first that it offers is the
// key's primary.
func (r *Ring) Find(key string, accept func(member int) bool) int {
	start, _ := slices.BinarySearch(r.tokens, r.position(key)+1)
	for i := range r.owners {
		if member := r.owners[(start+i)%len(r.owners)]; accept(member) {
			return member
		}
	}
	return -1
}

// database0 stands for all keys of Redis's database 0 among the colocated namespaces.
const database0 = "@db0"

func (r *Ring) position(key string) uint64 {
	if len(r.colocated) == 0 {
		return Position(key)
	}
	inDatabase0 := !strings.HasPrefix(key, "@db") || strings.HasPrefix(key, "@db\U0010ff00")
	if inDatabase0 && slices.Contains(r.colocated, database0) {
		return xxh3.HashString(database0)
	}
	if namespace, _, found := strings.Cut(key, ":"); found && slices.Contains(r.colocated, namespace) {
		return xxh3.HashString(namespace)
	}
	return Position(key)
}

// Position returns the hash of the key's hash tag, the text in its first {...}, or else of the whole key.
func Position(key string) uint64 {
	_, rest, _ := strings.Cut(key, "{")
	if tag, _, closed := strings.Cut(rest, "}"); closed && tag != "" {
		key = tag
	}
	return xxh3.HashString(key)
}
