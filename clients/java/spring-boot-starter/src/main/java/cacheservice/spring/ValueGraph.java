package cacheservice.spring;

import com.esotericsoftware.kryo.Kryo;
import com.esotericsoftware.kryo.KryoException;
import com.esotericsoftware.kryo.Serializer;
import com.esotericsoftware.kryo.io.Input;
import com.esotericsoftware.kryo.io.Output;
import com.esotericsoftware.kryo.serializers.DefaultArraySerializers;
import com.esotericsoftware.kryo.serializers.DefaultSerializers;
import com.esotericsoftware.kryo.serializers.EnumNameSerializer;
import com.esotericsoftware.kryo.serializers.ImmutableSerializer;
import com.esotericsoftware.kryo.util.MapReferenceResolver;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.net.URI;
import java.time.Instant;
import java.time.ZoneId;
import java.time.ZonedDateTime;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.Collections;
import java.util.Currency;
import java.util.Date;
import java.util.EnumSet;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.Optional;
import java.util.OptionalDouble;
import java.util.OptionalInt;
import java.util.OptionalLong;
import java.util.Set;
import java.util.UUID;
import java.util.stream.Stream;
import org.objenesis.strategy.StdInstantiatorStrategy;

/**
 * Writes or reads the objects of one entry at a time, and decides which classes it can contain.
 *
 * <p>Kryo contributes references, cycles and the JDK's value types. Its serializers for objects and
 * collections are not used: they assign fields without checking their types, do not notice that a
 * class has changed, and hash the members of a set before a cycle has completed them.
 */
final class ValueGraph extends Kryo {
  private static final int MAX_DEPTH = 400;
  private static final Set<Class<?>> JDK_VALUES =
      Set.of(
          BigDecimal.class,
          BigInteger.class,
          Currency.class,
          BitSet.class,
          Date.class,
          java.sql.Date.class,
          java.sql.Time.class,
          Optional.class,
          OptionalInt.class,
          OptionalLong.class,
          OptionalDouble.class);
  private static final List<Object> JDK_ORDERS =
      List.of(String.CASE_INSENSITIVE_ORDER, Collections.reverseOrder());
  private static final List<String> SPRING_DATA =
      List.of("org.springframework.data.domain", "org.springframework.data.jpa.domain");
  private static final Set<String> ENTITIES =
      Set.of("jakarta.persistence.Entity", "jakarta.persistence.Embeddable");

  /** Hash the members of sets and maps again, once the whole graph has been read. */
  final List<Runnable> refills = new ArrayList<>();

  /** The objects with {@link UnstoredFields}, in the order of the entry. */
  final List<Object> incomplete = new ArrayList<>();

  /** Whether the entry says of each collection how it finds and orders its members. */
  boolean describesCollections;

  /** Whether the entry is read in order to check it, before it is stored. */
  boolean isReadingBack;

  /** The collection that is about to be written without its members, for its {@link Wrappers}. */
  Object hollow;

  private final List<String> packages;
  private final Constants constants;
  private final HibernateValues hibernate;

  ValueGraph(
      List<String> packages, ClassLoader loader, Constants constants, HibernateValues hibernate) {
    super(
        new MapReferenceResolver() {
          @Override
          public Object getReadObject(Class type, int id) {
            return Objects.requireNonNull(
                super.getReadObject(type, id),
                "an object that its constructor restores must not contain itself");
          }
        });
    this.packages = packages;
    this.constants = constants;
    this.hibernate = hibernate;
    setClassLoader(loader);
    setRegistrationRequired(false);
    setOptimizedGenerics(false);
    setMaxDepth(MAX_DEPTH);
    setInstantiatorStrategy(new StdInstantiatorStrategy());
    if (hibernate != null) {
      register(HibernateValues.Unloaded.class, hibernate);
    }
  }

  static boolean within(List<String> packages, Class<?> type) {
    return packages.stream().anyMatch(each -> type.getName().startsWith(each + "."));
  }

  static boolean isEntity(Class<?> type) {
    return Stream.of(type.getAnnotations())
        .anyMatch(each -> ENTITIES.contains(each.annotationType().getName()));
  }

  static KryoException refusal(Class<?> type, String why) {
    return new KryoException("a cached value cannot contain a " + type.getName() + why);
  }

  /** Call it before reading a collection whose class does not tell how it behaves. */
  void requireDescription(Class<?> type) {
    if (!describesCollections) {
      throw new KryoException("the entry does not say how its " + type.getName() + " behaves");
    }
  }

  /** Whether the serializer's class occurs for the first time in this entry. */
  @SuppressWarnings("unchecked")
  boolean isFirst(Serializer<?> serializer) {
    return getGraphContext().put(serializer, serializer) == null;
  }

  @Override
  public void writeClassAndObject(Output output, Object value) {
    super.writeClassAndObject(output, hibernate == null ? value : hibernate.replace(value));
  }

  /** Kryo asks this before it first writes or instantiates a class. */
  @Override
  @SuppressWarnings({"rawtypes", "unchecked"})
  public Serializer getDefaultSerializer(Class type) {
    boolean allowed = within(packages, type) || within(SPRING_DATA, type) || isEntity(type);
    if (type.isEnum() && (allowed || within(List.of("java"), type))) {
      return new EnumNameSerializer(type);
    }
    if (type.isArray()) {
      return type.getComponentType().isPrimitive()
          ? super.getDefaultSerializer(type)
          : new ObjectArrays(this, type);
    }
    if (jdkSerializer(type) instanceof Serializer known) {
      return known;
    }
    if (Wrappers.handles(type)) {
      return new Wrappers(type);
    }
    if (Members.handles(type)) {
      return new Members(type);
    }
    if (allowed && !type.isHidden()) {
      return constants.serializer(type, () -> new ObjectFields(type));
    }
    throw refusal(
        type, ". If it is a class of plain data, add its package to cacheservice.allowed-packages");
  }

  /** Returns null unless the class is one of the JDK's values. */
  private Serializer<?> jdkSerializer(Class<?> type) {
    if (JDK_VALUES.contains(type) || EnumSet.class.isAssignableFrom(type)) {
      return super.getDefaultSerializer(type);
    } else if (type == ZonedDateTime.class) {
      return new ZonedDateTimes();
    } else if (type.getPackageName().equals("java.time")) {
      return super.getDefaultSerializer(type) instanceof ImmutableSerializer<?> known
          ? known
          : null;
    } else if (type == UUID.class) {
      return new DefaultSerializers.UUIDSerializer();
    } else if (type == URI.class) {
      return new DefaultSerializers.URISerializer();
    } else if (type == java.sql.Timestamp.class) {
      return new DefaultSerializers.TimestampSerializer(); // It keeps nanoseconds.
    } else if (type == Locale.class) {
      return new Locales();
    }
    return JDK_ORDERS.stream()
        .filter(each -> each.getClass() == type)
        .findAny()
        .map(OnlyInstance::new)
        .orElse(null);
  }

  private static final class OnlyInstance extends Serializer<Object> {
    private final Object instance;

    OnlyInstance(Object instance) {
      this.instance = instance;
    }

    @Override
    public void write(Kryo kryo, Output output, Object value) {}

    @Override
    public Object read(Kryo kryo, Input input, Class<?> type) {
      return instance;
    }
  }

  /**
   * Kryo bounds the length of other arrays, but would allocate any that an entry names for this
   * kind.
   */
  private static final class ObjectArrays extends DefaultArraySerializers.ObjectArraySerializer {
    ObjectArrays(Kryo kryo, Class<?> type) {
      super(kryo, type);
    }

    @Override
    @SuppressWarnings("rawtypes")
    public Object[] read(Kryo kryo, Input input, Class type) {
      int start = input.position();
      Objects.checkIndex(input.readVarInt(true), input.limit());
      input.setPosition(start);
      return super.read(kryo, input, type);
    }
  }

  /**
   * Kryo's own serializer drops the offset, and so moves a time in the hour that repeats when
   * summer time ends.
   */
  private static final class ZonedDateTimes extends Serializer<ZonedDateTime> {
    @Override
    public void write(Kryo kryo, Output output, ZonedDateTime time) {
      output.writeLong(time.toEpochSecond());
      output.writeInt(time.getNano());
      output.writeString(time.getZone().getId());
    }

    @Override
    public ZonedDateTime read(Kryo kryo, Input input, Class<? extends ZonedDateTime> type) {
      return Instant.ofEpochSecond(input.readLong(), input.readInt())
          .atZone(ZoneId.of(input.readString()));
    }
  }

  /** Kryo's own serializer drops a locale's script and extensions. */
  private static final class Locales extends Serializer<Locale> {
    @Override
    public void write(Kryo kryo, Output output, Locale locale) {
      String tag = locale.toLanguageTag();
      if (!Locale.forLanguageTag(tag).equals(locale)) {
        throw new KryoException("the locale " + locale + " is ill-formed");
      }
      output.writeString(tag);
    }

    @Override
    public Locale read(Kryo kryo, Input input, Class<? extends Locale> type) {
      return Locale.forLanguageTag(input.readString());
    }
  }
}
