package cacheservice.grpc;

import static com.google.protobuf.WireFormat.*;

import cacheservice.KeyTemplate;
import com.google.protobuf.*;
import com.google.protobuf.Descriptors.Descriptor;
import com.google.protobuf.Descriptors.FieldDescriptor;
import java.io.IOException;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Set;

/** The text of {*}, by "Interceptors for gRPC servers" in clients/conformance/PROTOCOL.md. */
final class Digest {
  private static final int MAX_BYTES = 65_536, MAX_DEPTH = 100;

  /** @param mapKey the record of the key, if this is an entry of a map, and otherwise empty */
  private record Record(int number, ByteString mapKey, ByteString bytes) {}

  private Digest() {}

  /** Returns null if the request is too large or too deep. */
  static String of(String method, Message request, Set<String> ignored, ByteString headers) {
    if (request.getSerializedSize() > MAX_BYTES) return null;
    try {
      var form = joined(records(request.toByteString(), request.getDescriptorForType(), ignored, "", 0));
      return KeyTemplate.digest(delimited(ByteString.copyFromUtf8(method)).concat(delimited(form)).concat(headers).toByteArray());
    } catch (IOException error) {
      return null;
    }
  }

  static ByteString delimited(ByteString part) { return varint(part.size()).concat(part); }

  private static ByteString varint(int number) {
    var bytes = ByteString.newOutput(5);
    for (; (number & ~0x7F) != 0; number >>>= 7) bytes.write(number & 0x7F | 0x80);
    bytes.write(number);
    return bytes.toByteString();
  }

  private static ByteString joined(List<Record> records) { return ByteString.copyFrom(records.stream().map(Record::bytes).toList()); }

  /** {@code type} is null within an unknown group. */
  private static List<Record> records(ByteString data, Descriptor type, Set<String> ignored, String prefix, int depth) throws IOException {
    if (depth > MAX_DEPTH) throw new IOException("nested too deeply");
    var records = new ArrayList<Record>();
    for (var input = data.newCodedInput(); !input.isAtEnd(); ) {
      int start = input.getTotalBytesRead(), tag = input.readTag(), afterTag = input.getTotalBytesRead(), number = getTagFieldNumber(tag);
      input.skipField(tag);
      int end = input.getTotalBytesRead();
      var field = type == null ? null : type.findFieldByNumber(number);
      var name = prefix + (field == null ? "?" : field.getName());
      if (ignored.contains(name)) continue;
      var kind = field == null ? null : field.getType();
      ByteString bytes = data.substring(start, end), mapKey = ByteString.EMPTY;
      if (getTagWireType(tag) == WIRETYPE_START_GROUP) {
        var endTag = varint(number << 3 | WIRETYPE_END_GROUP);
        boolean isKnown = kind == FieldDescriptor.Type.GROUP;
        var content = data.substring(afterTag, end - endTag.size());
        var inner = records(content, isKnown ? field.getMessageType() : null, ignored, name + ".", depth + 1);
        bytes = varint(tag).concat(joined(inner)).concat(endTag);
      } else if (getTagWireType(tag) == WIRETYPE_LENGTH_DELIMITED && kind == FieldDescriptor.Type.MESSAGE) {
        var inner = records(data.substring(afterTag, end).newCodedInput().readBytes(), field.getMessageType(), ignored, name + ".", depth + 1);
        bytes = varint(tag).concat(delimited(joined(inner)));
        if (field.isMapField() && !inner.isEmpty() && inner.get(0).number == 1) mapKey = inner.get(0).bytes;
      }
      records.add(new Record(number, mapKey, bytes));
    }
    var order = Comparator.comparingInt(Record::number).thenComparing(Record::mapKey, ByteString.unsignedLexicographicalComparator());
    records.sort(order);
    var distinct = new ArrayList<Record>(); // A DynamicMessage keeps the entries of a map that later ones have replaced.
    for (int i = 0; i < records.size(); i++) {
      var each = records.get(i);
      if (each.mapKey.isEmpty() || i + 1 == records.size() || order.compare(each, records.get(i + 1)) != 0) distinct.add(each);
    }
    return distinct;
  }
}
