package cacheservice.spring;

import cacheservice.ValueCodec;
import java.lang.reflect.Type;
import java.util.Arrays;
import java.util.Collection;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Supplier;
import java.util.stream.Collectors;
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
      if (!hasSameClasses(value, copy)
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
      return format.mapper.get().read(bytes, expected.getType());
    }

    @Override
    public long sizeIfImmutable(Object value) {
      return ImmutableValues.sizeOf(value);
    }
  }

  /** JSON forgets a subclass. A collection may come back as another one of its declared type. */
  private static boolean hasSameClasses(Object value, Object copy) {
    return switch (value) {
      case null -> copy == null;
      case Map<?, ?> map ->
          copy instanceof Map<?, ?> other
              && hasSameClasses(map.keySet(), other.keySet())
              && hasSameClasses(map.values(), other.values());
      case List<?> list ->
          copy instanceof List<?> other
              && list.size() == other.size()
              && haveSameClasses(list.iterator(), other.iterator());
      case Collection<?> members ->
          copy instanceof Collection<?> other
              && members.size() == other.size()
              && classesOf(members).equals(classesOf(other));
      default -> copy != null && value.getClass() == copy.getClass();
    };
  }

  private static boolean haveSameClasses(Iterator<?> values, Iterator<?> copies) {
    while (values.hasNext()) {
      if (!hasSameClasses(values.next(), copies.next())) {
        return false;
      }
    }
    return true;
  }

  private static Set<Class<?>> classesOf(Collection<?> members) {
    return members.stream()
        .filter(each -> !(each == null || each instanceof Collection || each instanceof Map))
        .map(Object::getClass)
        .collect(Collectors.toSet());
  }
}
