package grpccache

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"

	"cacheservice"
	"cacheservice/internal/spelling"
	"cacheservice/internal/uncached"
	pb "cacheservice/v1"
)

const minSeconds, maxSeconds = 0.001, 10 * 365 * 24 * 3_600

var headerName = regexp.MustCompile(`^[0-9a-z_.-]+$`)

// method is one whose policy has been checked. It is cached if it has a key, and otherwise invalidates.
type method struct {
	protoreflect.MethodDescriptor
	tags        []*template
	removedKeys []*template

	key            *template
	vary           []string
	ignored        ignored
	bypass         []condition
	times          []cacheservice.Option
	cachesNotFound bool
}

// methods returns those that have a policy.
func (s *settings) methods() (methods []*method, err error) {
	for _, name := range slices.Sorted(maps.Keys(s.policies)) {
		if s.descriptors[name] == nil {
			return nil, fmt.Errorf("there is no method %q: the Files have %v", name, slices.Sorted(maps.Keys(s.descriptors)))
		}
	}
	for _, name := range slices.Sorted(maps.Keys(s.descriptors)) {
		m, policies := &method{MethodDescriptor: s.descriptors[name]}, s.policies[name]
		if policies == nil {
			policies, err = declared(m)
		}
		if err == nil && len(policies) > 0 {
			methods, err = append(methods, m), m.adopt(policies)
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
	}
	if len(methods) == 0 {
		return nil, errors.New("no method has a policy: pass Files that have the option (cacheservice.v1.cache), or add Cache")
	}
	for _, m := range methods {
		for _, other := range methods {
			if err := m.checkApartFrom(other); err != nil {
				return nil, err
			}
		}
	}
	for _, m := range methods {
		if m.key != nil {
			m.key.Register()
		}
	}
	return methods, nil
}

// declared parses a method's options again, because a descriptor that was built at run time may lack our extensions.
func declared(m protoreflect.MethodDescriptor) (policies []proto.Message, err error) {
	options := &descriptorpb.MethodOptions{}
	data, err := proto.Marshal(m.Options())
	err = errors.Join(err, proto.Unmarshal(data, options))
	for _, extension := range []protoreflect.ExtensionType{pb.E_Cache, pb.E_Invalidate} {
		if proto.HasExtension(options, extension) {
			policies = append(policies, proto.GetExtension(options, extension).(proto.Message))
		}
	}
	return policies, err
}

// adopt fails, saying what to change, if the policies break a rule.
func (m *method) adopt(policies []proto.Message) error {
	switch policy, isCached := policies[0].(*CachePolicy); {
	case m.IsStreamingClient() || m.IsStreamingServer():
		return errors.New("it has a stream, and only unary methods can have a policy: remove the policy")
	case len(policies) > 1:
		return errors.New("it has several policies, and a hit would skip an invalidation: keep one `cache` or `invalidate`")
	case !policies[0].ProtoReflect().IsValid():
		return errors.New("its policy is nil")
	case len(policies[0].ProtoReflect().GetUnknown()) > 0:
		return errors.New("its policy has a field of a newer options.proto: upgrade cacheservice")
	case isCached:
		return m.adoptCache(policy)
	}
	return m.adoptInvalidation(policies[0].(*InvalidationPolicy))
}

func (m *method) adoptInvalidation(policy *InvalidationPolicy) (err error) {
	if len(policy.Keys)+len(policy.Tags) == 0 {
		return errors.New("`invalidate` is empty: give it `keys` or `tags`")
	}
	for _, text := range policy.Keys {
		key, err := parseKey(m.Input(), text)
		if err != nil {
			return err
		} else if key.HasDigest {
			return errors.New("a key with {*} cannot be deleted: give its entries `tags`, and invalidate those")
		}
		m.removedKeys = append(m.removedKeys, key)
	}
	m.tags, err = parseTags(m.Input(), policy.Tags)
	return err
}

func (m *method) adoptCache(policy *CachePolicy) (err error) {
	if m.key, err = parseKey(m.Input(), policy.Key); err != nil {
		return err
	}
	if m.tags, err = parseTags(m.Input(), policy.Tags); err != nil {
		return err
	}
	for _, text := range policy.Bypass {
		c, err := parseCondition(m.Input(), text)
		if err != nil {
			return err
		}
		m.bypass = append(m.bypass, c)
	}
	m.ignored = ignored{}
	for _, text := range policy.Ignore {
		p, err := parsePath(m.Input(), text)
		if err != nil {
			return fmt.Errorf("`ignore` names the unknown field %q: %w", text, err)
		}
		m.ignored.add(p)
	}
	if err := errors.Join(m.adoptAudience(policy), m.adoptTimes(policy)); err != nil || m.key.HasDigest {
		return err
	}
	if missing := leftOut(m.Input(), slices.Concat(m.key.Names, policy.Ignore), ""); len(missing) > 0 {
		return fmt.Errorf("the key %q leaves out %s, so different requests would share a response: add each to the key, or to "+
			"`ignore` if the response does not depend on it, or add {*} to the key", policy.Key, strings.Join(missing, ", "))
	}
	return nil
}

func (m *method) adoptAudience(policy *CachePolicy) error {
	if policy.Public == (len(policy.Vary) > 0) {
		return errors.New("state either `public: true`, if every caller may see the response, or `vary` with the headers " +
			`that identify the caller, such as "authorization"`)
	}
	if !policy.Public && !m.key.HasDigest {
		return fmt.Errorf("`vary` needs {*} in the key, as in %q, which covers the headers", m.key.namespace()+":{*}")
	}
	for _, name := range policy.Vary {
		if m.vary = append(m.vary, strings.ToLower(name)); !headerName.MatchString(strings.ToLower(name)) {
			return fmt.Errorf("`vary` has %q: give the name of one header in each element", name)
		}
	}
	slices.Sort(m.vary)
	m.vary = slices.Compact(m.vary)
	return nil
}

func (m *method) adoptTimes(policy *CachePolicy) (err error) {
	duration := func(name string, seconds float64) time.Duration {
		if seconds != 0 && !(seconds >= minSeconds && seconds <= maxSeconds) {
			err = fmt.Errorf("`%s` must be 0, or %v to %d", name, minSeconds, maxSeconds)
		}
		return time.Duration(math.Round(seconds*1e6)) * time.Microsecond
	}
	m.cachesNotFound, m.times = policy.NotFoundTtlSeconds > 0, []cacheservice.Option{
		cacheservice.Stale(duration("stale_seconds", policy.StaleSeconds)),
		cacheservice.StaleIfError(duration("stale_if_error_seconds", policy.StaleIfErrorSeconds)),
		cacheservice.AbsentTTL(duration("not_found_ttl_seconds", policy.NotFoundTtlSeconds)),
	}
	if policy.TtlSeconds != 0 { // In a proto file, 0 is the same as no time to live.
		m.times = append(m.times, cacheservice.TTL(duration("ttl_seconds", policy.TtlSeconds)))
	}
	return err
}

// leftOut returns the paths of the fields that are not named, neither whole nor in all their parts.
func leftOut(message protoreflect.MessageDescriptor, named []string, prefix string) (missing []string) {
	for i := range message.Fields().Len() {
		field := message.Fields().Get(i)
		switch own := prefix + string(field.Name()); {
		case slices.Contains(named, own):
		case !field.IsList() && slices.ContainsFunc(named, func(name string) bool { return strings.HasPrefix(name, own+".") }):
			missing = append(missing, leftOut(field.Message(), named, own+".")...)
		default:
			missing = append(missing, own)
		}
	}
	return missing
}

// checkApartFrom fails if two methods, which have different responses, have equal templates.
func (m *method) checkApartFrom(other *method) error {
	if m == other || m.key == nil || other.key == nil || m.key.HasDigest || !m.key.Equal(other.key.Template) {
		return nil
	}
	return fmt.Errorf("%s and %s would share responses, because their keys %q and %q differ at most in the names of fields: "+
		"give each its own literal text, or add {*}", m.FullName(), other.FullName(), m.key.text, other.key.text)
}

// keyOf returns the key of a call's response, and why the call must bypass the cache, if it must.
func (m *method) keyOf(ctx context.Context, request protoreflect.Message) (string, uncached.Reason) {
	whole, isNamed := m.digestOf(ctx, request)
	key, why := m.key.key(request, whole), uncached.None
	switch {
	case slices.ContainsFunc(m.bypass, func(c condition) bool { return c.holds(request) }):
		why = uncached.Declined
	case !isNamed:
		why = uncached.Closure
	case !m.key.HasDigest && m.key.IsTaken(key):
		why = uncached.OtherTemplate
	}
	return spelling.Bounded(key), why
}

// digestOf returns the text of {*}, if the key has that, and whether the key names all that the response depends on.
func (m *method) digestOf(ctx context.Context, request protoreflect.Message) (string, bool) {
	if !m.key.HasDigest {
		return "", !hasUnknownFields(request, m.ignored)
	}
	var headers []byte
	for _, name := range m.vary {
		values, joined := metadata.ValueFromIncomingContext(ctx, name), []byte(nil)
		if strings.Join(values, "") == "" {
			return "", false
		}
		for _, value := range values {
			joined = protowire.AppendString(joined, value)
		}
		headers = protowire.AppendBytes(protowire.AppendString(headers, name), joined)
	}
	return digest(m.FullName(), request, m.ignored, headers)
}

// hasUnknownFields reports whether a request has content that no template can name: a newer caller's fields, or extensions.
func hasUnknownFields(message protoreflect.Message, skip ignored) (found bool) {
	message.Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
		found = field.IsExtension() ||
			field.Message() != nil && !skip.isWhole(field.Number()) && hasUnknownFields(value.Message(), skip[field.Number()])
		return !found
	})
	return found || len(message.GetUnknown()) > 0
}

// removedBy returns what a call of an invalidating method removes.
func (m *method) removedBy(request protoreflect.Message) (names []name) {
	for _, key := range m.removedKeys {
		names = append(names, name{text: spelling.Bounded(key.key(request, ""))})
	}
	for _, tag := range tagsOf(m.tags, request) {
		names = append(names, name{tag, true})
	}
	return names
}
