package cacheservice;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.MessageLite;
import com.google.protobuf.Parser;
import java.nio.ByteBuffer;
import java.nio.CharBuffer;
import java.util.Arrays;

/** Converts values to bytes and back. It never gets null, and is called from any thread. */
public interface ValueCodec<T> {
  byte[] encode(T value) throws Exception;

  /** An exception means that the entry is undecodable, so that a load replaces it. */
  T decode(byte[] bytes) throws Exception;

  /**
   * Returns about how many bytes of memory a decoded value takes if nobody can change it, or else -1. The near cache then
   * gives that very object to all callers whose codec equals this one, instead of decoding it for each.
   */
  default long sizeIfImmutable(T value) { return -1; }

  /** A function that may fail. */
  interface Conversion<A, B> {
    B apply(A value) throws Exception;
  }

  /** With Jackson: {@code ValueCodec.of(mapper::writeValueAsBytes, bytes -> mapper.readValue(bytes, User.class))}. */
  static <T> ValueCodec<T> of(Conversion<T, byte[]> encode, Conversion<byte[], T> decode) {
    return new ValueCodec<>() {
      @Override public byte[] encode(T value) throws Exception { return encode.apply(value); }
      @Override public T decode(byte[] bytes) throws Exception { return decode.apply(bytes); }
    };
  }

  static ValueCodec<byte[]> bytes() { return of(value -> value, bytes -> bytes); }

  /** UTF-8. What it cannot express is an error, and is not replaced. */
  static ValueCodec<String> text() {
    record Text() implements ValueCodec<String> {
      @Override public byte[] encode(String text) throws Exception {
        var buffer = UTF_8.newEncoder().encode(CharBuffer.wrap(text));
        return Arrays.copyOf(buffer.array(), buffer.limit());
      }

      @Override public String decode(byte[] bytes) throws Exception { return UTF_8.newDecoder().decode(ByteBuffer.wrap(bytes)).toString(); }
      @Override public long sizeIfImmutable(String text) { return 64 + 2L * text.length(); }
    }
    return new Text();
  }

  static <T extends MessageLite> ValueCodec<T> protobuf(Parser<T> parser) {
    record Protobuf<M extends MessageLite>(Parser<M> parser) implements ValueCodec<M> {
      @Override public byte[] encode(M message) { return message.toByteArray(); }
      @Override public M decode(byte[] bytes) throws Exception { return parser.parseFrom(bytes); }
      @Override public long sizeIfImmutable(M message) { return sizeOf(message); }
    }
    return new Protobuf<>(parser);
  }

  /** An estimate for {@link #sizeIfImmutable}. */
  static long sizeOf(MessageLite message) { return 64 + 4L * message.getSerializedSize(); }
}
