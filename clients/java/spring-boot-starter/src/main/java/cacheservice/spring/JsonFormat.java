package cacheservice.spring;

import cacheservice.ValueCodec;
import java.lang.reflect.Type;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import org.springframework.context.ApplicationContext;
import org.springframework.core.ResolvableType;
import org.springframework.util.ClassUtils;
import org.springframework.util.function.SingletonSupplier;

/**
 * Entries as the JSON that the clients of all languages share. They are decoded by the declared
 * type with the application's Jackson settings, except that an entry can never name a class.
 */
final class JsonFormat implements EntryFormat {
  /** The part of Jackson that its versions 2 and 3 have in different packages. */
  interface Mapper {
    byte[] write(Object value) throws Exception;

    Object read(byte[] bytes, Type type) throws Exception;
  }

  /** No mapper ends a value with white space. */
  private static final byte ADDED = '\t';

  private final Supplier<Mapper> mapper;

  /** The mapper is looked up at the first call, because its bean may itself need a cache. */
  JsonFormat(ApplicationContext context) {
    var loader = getClass().getClassLoader();
    if (ClassUtils.isPresent("tools.jackson.databind.json.JsonMapper", loader)) {
      mapper = SingletonSupplier.of(() -> Jackson3Mapper.of(context));
    } else if (ClassUtils.isPresent("com.fasterxml.jackson.databind.ObjectMapper", loader)) {
      mapper = SingletonSupplier.of(() -> Jackson2Mapper.of(context));
    } else {
      throw new IllegalStateException("a cache with format=json needs Jackson on the class path");
    }
  }

  JsonFormat(Mapper mapper) {
    this.mapper = () -> mapper;
  }

  @Override
  public boolean needsType() {
    return true;
  }

  @Override
  public ValueCodec<Object> codec(ResolvableType expected) {
    return new Codec(this, expected);
  }

  @Override
  public ValueCodec<Object> codecOfAdded(Object value) {
    var plain =
        codec(
            value == null
                ? ResolvableType.forClass(Object.class)
                : ResolvableType.forInstance(value));
    return ValueCodec.of(
        added -> {
          byte[] bytes = plain.encode(added);
          byte[] marked = Arrays.copyOf(bytes, bytes.length + 1);
          marked[bytes.length] = ADDED;
          return marked;
        },
        plain::decode);
  }

  static boolean isAdded(byte[] bytes) {
    // The other format begins with a control character, and a placeholder with none of ASCII.
    return bytes.length > 1 && bytes[0] >= ' ' && bytes[bytes.length - 1] == ADDED;
  }

  /** The near cache shares an immutable value among the callers whose codecs are equal. */
  private record Codec(JsonFormat format, ResolvableType expected) implements ValueCodec<Object> {
    /** It reads the entry back, so that nothing is stored that a hit would change. */
    @Override
    public byte[] encode(Object value) throws Exception {
      var mapper = format.mapper.get();
      byte[] bytes = mapper.write(value);
      if (expected.resolve() == null) {
        return bytes;
      }
      var copy = decode(bytes);
      if (!new SameClasses().test(value, copy)
          || !value.equals(copy) && !Arrays.equals(bytes, mapper.write(copy))) {
        throw new IllegalArgumentException(
            "a "
                + value.getClass().getName()
                + " would come back from JSON changed, as a "
                + expected);
      }
      return bytes;
    }

    @Override
    public Object decode(byte[] bytes) throws Exception {
      var mapper = format.mapper.get();
      var value = mapper.read(bytes, expected.getType());
      byte[] own = mapper.write(value);
      if (!Arrays.equals(bytes, own)
          && isOfAnotherType(mapper.read(bytes, Object.class), mapper.read(own, Object.class))) {
        throw new IllegalArgumentException("the entry has other properties than a " + expected);
      }
      return value;
    }

    @Override
    public long sizeIfImmutable(Object value) {
      return ImmutableValues.sizeOf(value);
    }
  }

  /**
   * Jackson makes an object of nulls from that of any other type. Writers may add properties or
   * leave out empty ones, but an object that does both has a renamed one, or is of another type.
   */
  private static boolean isOfAnotherType(Object entry, Object decoded) {
    if (entry instanceof List<?> stored && decoded instanceof List<?> own) {
      return stored.size() == own.size()
          && IntStream.range(0, own.size())
              .anyMatch(i -> isOfAnotherType(stored.get(i), own.get(i)));
    }
    if (!(entry instanceof Map<?, ?> stored && decoded instanceof Map<?, ?> own)) {
      return false;
    }
    boolean lacksOne =
        own.isEmpty()
            || own.keySet().stream()
                .anyMatch(name -> !stored.containsKey(name) && isUnset(own.get(name)));
    return lacksOne
            && stored.keySet().stream()
                .anyMatch(name -> !own.containsKey(name) && !isUnset(stored.get(name)))
        || own.keySet().stream().anyMatch(name -> isOfAnotherType(stored.get(name), own.get(name)));
  }

  private static boolean isUnset(Object value) {
    return value == null
        || value.equals(false)
        || value instanceof Number number && number.doubleValue() == 0;
  }
}
