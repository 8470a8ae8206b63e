package cacheservice;

import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.CacheServiceException.UndecodableValue;
import cacheservice.v1.GetOutcome;
import com.google.protobuf.ByteString;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.util.Arrays;
import java.util.Objects;
import java.util.zip.DataFormatException;
import java.util.zip.DeflaterOutputStream;
import java.util.zip.Inflater;

/** The stored form of values, as under "Values" in clients/conformance/PROTOCOL.md. */
final class Values {
  private static final ByteString COMPRESSED = ByteString.fromHex("C143537A"), UNCHANGED = ByteString.fromHex("C143533D");
  private static final int MAX_BYTES = 64 << 20;

  private Values() {}

  static ByteString wrap(byte[] bytes, int compressAbove) throws IOException {
    if (bytes.length > compressAbove && bytes.length <= MAX_BYTES) {
      var output = ByteString.newOutput();
      COMPRESSED.writeTo(output);
      try (var deflater = new DeflaterOutputStream(output)) {
        deflater.write(bytes);
      }
      if (output.size() < bytes.length) return output.toByteString();
    }
    var plain = ByteString.copyFrom(bytes);
    boolean isAmbiguous = plain.startsWith(COMPRESSED) || plain.startsWith(UNCHANGED) || plain.equals(Reservation.PLACEHOLDER);
    return isAmbiguous ? UNCHANGED.concat(plain) : plain;
  }

  static byte[] unwrap(ByteString stored) throws DataFormatException {
    if (!stored.startsWith(COMPRESSED)) return stored.substring(stored.startsWith(UNCHANGED) ? 4 : 0).toByteArray();
    var inflater = new Inflater();
    try {
      inflater.setInput(stored.substring(4).asReadOnlyByteBuffer());
      var output = new ByteArrayOutputStream();
      var buffer = new byte[8_192];
      for (int size; output.size() <= MAX_BYTES && (size = inflater.inflate(buffer)) > 0; ) output.write(buffer, 0, size);
      if (inflater.finished() && inflater.getRemaining() == 0 && output.size() <= MAX_BYTES) return output.toByteArray();
      throw new DataFormatException("not exactly one zlib stream of at most 64 MiB");
    } finally {
      inflater.end();
    }
  }

  static <T> ByteString encode(String key, T value, ValueCodec<T> codec, int compressAbove) {
    if (value == null) throw new InvalidArgument("a value for " + Log.quoted(key) + " must not be null");
    try {
      return wrap(codec.encode(value), compressAbove);
    } catch (Exception error) {
      throw (InvalidArgument) new InvalidArgument("the value of " + Log.quoted(key) + " cannot be encoded: " + error).initCause(error);
    }
  }

  /** Returns null for a miss. */
  static <T> Cached<T> decode(String key, GetOutcome outcome, ByteString stored, ValueCodec<T> codec) {
    if (outcome == GetOutcome.GET_OUTCOME_ABSENT) return new Cached<>(null, false);
    if (outcome != GetOutcome.GET_OUTCOME_HIT && outcome != GetOutcome.GET_OUTCOME_STALE) return null;
    if (stored.equals(Reservation.PLACEHOLDER)) return null;
    return new Cached<>(decode(key, stored, codec), outcome == GetOutcome.GET_OUTCOME_STALE);
  }

  static <T> T decode(String key, ByteString stored, ValueCodec<T> codec) {
    try {
      return codec.decode(unwrap(stored));
    } catch (Exception | LinkageError error) {
      throw (UndecodableValue) new UndecodableValue("the value of " + Log.quoted(key) + " cannot be decoded: " + error).initCause(error);
    }
  }

  /** Returns null for an undecodable value. */
  static <T> T valueOrNull(String key, ByteString stored, ValueCodec<T> codec) {
    var found = decodeOrMiss(key, GetOutcome.GET_OUTCOME_HIT, stored, codec);
    return found == null ? null : found.value();
  }

  /** Allows for another process that encodes an equal value differently, and for classes without {@code equals}. */
  static <T> boolean areEqual(ByteString cached, ByteString loaded, ValueCodec<T> codec) {
    if (cached.equals(loaded)) return true;
    try {
      T one = codec.decode(unwrap(cached)), other = codec.decode(unwrap(loaded));
      return Objects.deepEquals(one, other) || Arrays.equals(codec.encode(one), codec.encode(other));
    } catch (Exception error) {
      return false;
    }
  }

  /** Returns null for an undecodable value too. */
  static <T> Cached<T> decodeOrMiss(String key, GetOutcome outcome, ByteString stored, ValueCodec<T> codec) {
    try {
      return decode(key, outcome, stored, codec);
    } catch (UndecodableValue error) {
      Log.warn("undecodable", error.getMessage());
      return null;
    }
  }
}
