package cacheservice.grpc;

import static java.nio.charset.StandardCharsets.UTF_8;

import cacheservice.KeyTemplate;
import cacheservice.ValueCodec;
import com.google.protobuf.Descriptors.Descriptor;
import com.google.protobuf.Descriptors.FieldDescriptor;
import com.google.protobuf.MessageLite;
import io.grpc.MethodDescriptor;
import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.util.*;

/**
 * Marks a stored response with the shape of its message, so that an entry of another release is a miss. See
 * "Interceptors for gRPC servers" in clients/conformance/PROTOCOL.md.
 */
final class Shape {
  /** That of a fixed64 with the number 19,000, which no message may use. The value thus still parses. */
  private static final String TAG = "c1a309";

  private Shape() {}

  static byte[] mark(Descriptor response) {
    var lines = new TreeSet<String>();
    describe(response, lines);
    var shape = new StringJoiner("\n").add(response.getFullName());
    lines.forEach(shape::add);
    return HexFormat.of().parseHex(TAG + KeyTemplate.digest(shape.toString().getBytes(UTF_8)).substring(0, 16));
  }

  /** Stores a method's responses after their mark. Callers never get the mark. */
  record Codec<R>(MethodDescriptor<?, R> method, byte[] mark) implements ValueCodec<R> {
    @Override public byte[] encode(R response) throws IOException {
      var output = new ByteArrayOutputStream();
      output.write(mark);
      output.write(method.streamResponse(response).readAllBytes());
      return output.toByteArray();
    }

    @Override public R decode(byte[] bytes) throws IOException {
      if (bytes.length < mark.length || !Arrays.equals(bytes, 0, mark.length, mark, 0, mark.length)) {
        throw new IOException("it is no response of this release's shape");
      }
      return method.parseResponse(new ByteArrayInputStream(bytes, mark.length, bytes.length - mark.length));
    }

    /** Another marshaller's responses may be arrays or streams. */
    @Override public long sizeIfImmutable(R response) { return response instanceof MessageLite message ? ValueCodec.sizeOf(message) : -1; }
  }

  /** Adds a line for each field and enum value that can occur within a message. */
  private static void describe(Descriptor message, Set<String> lines) {
    for (var field : message.getFields()) {
      if (!lines.add(line(field))) return; // The message is recursive, or occurs twice.
      if (FieldTemplate.isMessage(field)) describe(field.getMessageType(), lines);
      if (field.getType() != FieldDescriptor.Type.ENUM) continue;
      field.getEnumType().getValues().forEach(each -> lines.add(each.getType().getFullName() + " " + each.getNumber() + " " + each.getName()));
    }
  }

  private static String line(FieldDescriptor field) {
    var presence = field.isRepeated() ? "repeated" : field.hasPresence() ? "explicit" : "implicit";
    var oneof = field.getContainingOneof() == null ? List.of(field) : field.getContainingOneof().getFields();
    int first = oneof.stream().mapToInt(FieldDescriptor::getNumber).min().orElseThrow();
    var line = field.getContainingType().getFullName() + " " + field.getNumber() + " " + field.getName() + " " + presence + " " + first
        + " " + field.getType().toProto().getNumber();
    if (FieldTemplate.isMessage(field)) return line + " " + field.getMessageType().getFullName();
    return field.getType() == FieldDescriptor.Type.ENUM ? line + " " + field.getEnumType().getFullName() : line;
  }
}
