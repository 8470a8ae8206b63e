package grpccache

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// maxDepth is where the parsers of other languages stop. Each level is copied once, and Go's parser allows 10,000.
const maxDepth = 100

// maxDigested is the size of a request above which no language digests it, because that would hold up Python's servers.
const maxDigested = 64 << 10

// ignored has, by field number, nil for a field that is ignored whole, or else what is ignored within it.
type ignored map[protowire.Number]ignored

func (i ignored) isWhole(number protowire.Number) bool {
	within, ok := i[number]
	return ok && within == nil
}

func (i ignored) add(p path) {
	switch number := p[0].Number(); {
	case len(p) == 1:
		i[number] = nil
	case !i.isWhole(number):
		if i[number] == nil {
			i[number] = ignored{}
		}
		i[number].add(p[1:])
	}
}

// digest returns the text of {*}, by clients/conformance/PROTOCOL.md#interceptors-for-grpc-servers. It fails for a
// request that is too large or nested too deeply, or that an earlier interceptor has made invalid.
func digest(method protoreflect.FullName, request protoreflect.Message, skip ignored, headers []byte) (string, bool) {
	if proto.Size(request.Interface()) > maxDigested {
		return "", false
	}
	// Without Deterministic, a lazy field is copied as its caller sent it, with records that later ones have replaced.
	data, err := proto.MarshalOptions{AllowPartial: true, Deterministic: true}.Marshal(request.Interface())
	form, ok := canonical(data, request.Descriptor(), skip, maxDepth)
	parts := protowire.AppendBytes(protowire.AppendString(nil, string(method)), form)
	sum := sha256.Sum256(append(parts, headers...))
	return hex.EncodeToString(sum[:]), ok && err == nil
}

// canonical sorts the records of a serialized message. Its descriptor is nil for a group that is not known.
func canonical(data []byte, message protoreflect.MessageDescriptor, skip ignored, depth int) (form []byte, ok bool) {
	type record struct {
		number        protowire.Number
		mapKey, bytes []byte
	}
	var records []record
	for len(data) > 0 {
		number, wireType, size := protowire.ConsumeField(data)
		if size < 0 || depth < 0 {
			return nil, false
		}
		r := record{number: number, bytes: data[:size]}
		if data = data[size:]; skip.isWhole(number) {
			continue
		}
		_, _, tagSize := protowire.ConsumeTag(r.bytes)
		inner, value := innerMessage(message, number, wireType), r.bytes[tagSize:]
		switch ok = true; {
		case wireType == protowire.StartGroupType:
			value, _ = protowire.ConsumeGroup(number, value)
			value, ok = canonical(value, inner, skip[number], depth-1)
			r.bytes = append(protowire.AppendTag(nil, number, wireType), value...)
			r.bytes = protowire.AppendTag(r.bytes, number, protowire.EndGroupType)
		case inner != nil:
			value, _ = protowire.ConsumeBytes(value)
			value, ok = canonical(value, inner, skip[number], depth-1)
			r.bytes = protowire.AppendBytes(protowire.AppendTag(nil, number, wireType), value)
			if first, _, size := protowire.ConsumeField(value); first == 1 && inner.IsMapEntry() {
				r.mapKey = value[:size]
			}
		}
		if !ok {
			return nil, false
		}
		records = append(records, r)
	}
	slices.SortStableFunc(records, func(a, b record) int {
		return cmp.Or(cmp.Compare(a.number, b.number), bytes.Compare(a.mapKey, b.mapKey))
	})
	for _, r := range records {
		form = append(form, r.bytes...)
	}
	return form, true
}

// innerMessage returns the type of the message in a record, or nil. With another wire type, a field is an unknown one.
func innerMessage(outer protoreflect.MessageDescriptor, number protowire.Number, wireType protowire.Type) protoreflect.MessageDescriptor {
	if outer == nil {
		return nil
	}
	field := outer.Fields().ByNumber(number)
	if field != nil && (field.Kind() == protoreflect.MessageKind && wireType == protowire.BytesType ||
		field.Kind() == protoreflect.GroupKind && wireType == protowire.StartGroupType) {
		return field.Message()
	}
	return nil
}
