package cacheservice.spring;

import static java.nio.charset.StandardCharsets.UTF_8;

import cacheservice.ValueCodec;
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
import com.esotericsoftware.kryo.util.Pool;
import java.lang.reflect.Constructor;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.lang.reflect.RecordComponent;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.net.URI;
import java.time.Instant;
import java.time.ZoneId;
import java.time.ZonedDateTime;
import java.util.*;
import java.util.concurrent.*;
import java.util.stream.Stream;
import org.objenesis.strategy.StdInstantiatorStrategy;
import org.springframework.beans.BeanUtils;
import org.springframework.core.ResolvableType;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Turns graphs of objects into bytes with Kryo, and back. Whatever would not come back as it was is an exception.
 *
 * <p>Kryo contributes references, cycles and the JDK's value types. Its serializers for objects and collections are
 * not used: they assign fields without checking their types, do not notice that a class has changed, and hash the
 * members of a set before a cycle has completed them.
 */
final class ValueFormat {
  /** Tells our entries from those of other writers, and from another version of this format. */
  private static final int MAGIC = 0xCA5E0002;

  private static final byte ADDED = 0x1F;
  private static final int MAX_DEPTH = 400;
  private static final int MAX_BYTES = 64 << 20;
  private static final Set<Class<?>> JDK_VALUES =
      Set.of(
          BigDecimal.class, BigInteger.class, Currency.class, BitSet.class, Date.class,
          java.sql.Date.class, java.sql.Time.class,
          Optional.class, OptionalInt.class, OptionalLong.class, OptionalDouble.class);
  private static final List<String> SPRING_DATA =
      List.of("org.springframework.data.domain", "org.springframework.data.jpa.domain");
  private static final List<String> COLLECTIONS =
      List.of("java.util", "org.hibernate.collection", "kotlin.collections");
  private static final Set<Class<?>> KEPT_COLLECTIONS =
      Set.of(
          ArrayDeque.class, LinkedList.class, Vector.class, Stack.class, Hashtable.class, ConcurrentHashMap.class,
          ConcurrentLinkedQueue.class, ConcurrentLinkedDeque.class, CopyOnWriteArrayList.class, CopyOnWriteArraySet.class);
  private static final Set<String> ENTITIES = Set.of("jakarta.persistence.Entity", "jakarta.persistence.Embeddable");

  private final List<String> packages;
  private final HibernateValues hibernate;
  private final Pool<Graph> graphs;

  /** {@code hibernate} is null in an application without it. */
  ValueFormat(List<String> packages, ClassLoader loader, HibernateValues hibernate) {
    this.packages = Stream.concat(packages.stream(), SPRING_DATA.stream()).toList();
    this.hibernate = hibernate;
    this.graphs =
        new Pool<>(true, true, 64) {
          @Override
          protected Graph create() {
            return new Graph(loader);
          }
        };
  }

  /** An entry of another type than the expected one is undecodable, as after a method's return type has changed. */
  ValueCodec<Object> codec(ResolvableType expected) {
    return new Codec(this, expected);
  }

  /** The near cache shares an immutable value among the callers whose codecs are equal. */
  private record Codec(ValueFormat format, ResolvableType expected) implements ValueCodec<Object> {
    @Override
    public byte[] encode(Object value) {
      byte[] bytes = format.encode(value);
      decode(bytes); // Otherwise every read would find an entry that it has to delete.
      return bytes;
    }

    @Override
    public Object decode(byte[] bytes) {
      return require(expected, format.decode(bytes));
    }

    @Override
    public long sizeIfImmutable(Object value) {
      return ImmutableValues.sizeOf(value);
    }
  }

  /** Marks the entries of putIfAbsent with a byte after the value, which readers ignore. */
  ValueCodec<Object> codecOfAdded() {
    ValueCodec<Object> plain = codec(ResolvableType.NONE);
    return ValueCodec.of(
        value -> {
          byte[] bytes = plain.encode(value), marked = Arrays.copyOf(bytes, bytes.length + 1);
          marked[bytes.length] = ADDED;
          return marked;
        },
        plain::decode);
  }

  boolean isAdded(byte[] bytes) {
    if (bytes.length == 0 || bytes[bytes.length - 1] != ADDED) return false;
    try {
      decode(Arrays.copyOf(bytes, bytes.length - 1));
      return true;
    } catch (RuntimeException partOfTheValue) {
      return false;
    }
  }

  private static Object require(ResolvableType type, Object value) {
    if (value == null || type.resolve() == null) return value;
    if (!ClassUtils.isAssignableValue(type.resolve(), value)) {
      throw new KryoException("a " + value.getClass().getName() + " is not a " + type);
    }
    if (value instanceof Map<?, ?> map && type.hasGenerics()) {
      ResolvableType keys = type.asMap().getGeneric(0), values = type.asMap().getGeneric(1);
      map.forEach((key, member) -> require(keys, key));
      map.forEach((key, member) -> require(values, member));
    } else if (value instanceof Iterable<?> members && type.hasGenerics()) {
      ResolvableType element = type.as(Iterable.class).getGeneric();
      members.forEach(member -> require(element, member));
    }
    return value;
  }

  // After an exception, a Kryo is in an unknown state, so it does not return to the pool.
  byte[] encode(Object value) {
    Graph graph = graphs.obtain();
    var output = new Output(256, MAX_BYTES);
    output.writeInt(MAGIC);
    graph.writeClassAndObject(output, value);
    graphs.free(graph);
    return output.toBytes();
  }

  Object decode(byte[] bytes) {
    var input = new Input(bytes);
    input.setMaxArraySize(bytes.length);
    if (input.readInt() != MAGIC) throw new KryoException("the entry was not written by this starter");
    Graph graph = graphs.obtain();
    try {
      Object value = graph.readClassAndObject(input);
      graph.refills.forEach(Runnable::run);
      graph.refills.clear();
      graphs.free(graph);
      return value;
    } catch (LinkageError | StackOverflowError error) {
      throw new KryoException(error);
    }
  }

  private static boolean within(List<String> packages, Class<?> type) {
    return packages.stream().anyMatch(each -> type.getName().startsWith(each + "."));
  }

  private static boolean isEntity(Class<?> type) {
    return Stream.of(type.getAnnotations()).anyMatch(each -> ENTITIES.contains(each.annotationType().getName()));
  }

  private final class Graph extends Kryo {
    /** Hash the members of sets and maps again, once the whole graph has been read. */
    final List<Runnable> refills = new ArrayList<>();

    Graph(ClassLoader loader) {
      super(
          new MapReferenceResolver() {
            @Override
            public Object getReadObject(Class type, int id) {
              return Objects.requireNonNull(super.getReadObject(type, id), "a record must not contain itself");
            }
          });
      setClassLoader(loader);
      setRegistrationRequired(false);
      setOptimizedGenerics(false);
      setMaxDepth(MAX_DEPTH);
      setInstantiatorStrategy(new StdInstantiatorStrategy());
      if (hibernate != null) register(HibernateValues.Unloaded.class, hibernate);
    }

    @Override
    public void writeClassAndObject(Output output, Object value) {
      super.writeClassAndObject(output, hibernate == null ? value : hibernate.replace(value));
    }

    /** Kryo asks this before it first writes or instantiates a class, so it decides what an entry can contain. */
    @Override
    @SuppressWarnings({"rawtypes", "unchecked"})
    public Serializer getDefaultSerializer(Class type) {
      boolean allowed = within(packages, type) || isEntity(type);
      if (type.isEnum() && (allowed || within(List.of("java"), type))) return new EnumNameSerializer(type);
      if (type.isArray() && !type.getComponentType().isPrimitive()) return new ObjectArrays(this, type);
      if (type.isArray() || JDK_VALUES.contains(type) || EnumSet.class.isAssignableFrom(type)) {
        return super.getDefaultSerializer(type);
      }
      if (type == ZonedDateTime.class) return new ZonedDateTimes();
      if (type.getPackageName().equals("java.time")
          && super.getDefaultSerializer(type) instanceof ImmutableSerializer<?> known) {
        return known;
      }
      if (type == UUID.class) return new DefaultSerializers.UUIDSerializer();
      if (type == URI.class) return new DefaultSerializers.URISerializer();
      if (type == java.sql.Timestamp.class) return new DefaultSerializers.TimestampSerializer(); // It keeps nanoseconds.
      if (type == Locale.class) return new Locales();
      if (within(COLLECTIONS, type) && Stream.of(IdentityHashMap.class, Properties.class, PriorityQueue.class)
          .noneMatch(special -> special.isAssignableFrom(type))) {
        if (Collection.class.isAssignableFrom(type) || Map.class.isAssignableFrom(type)) return new Members();
      }
      if (allowed && !type.isHidden()) return new Fields(type);
      throw new KryoException(
          "a cached value cannot contain a " + type.getName()
              + ". If it is a class of plain data, add its package to cacheservice.allowed-packages");
    }
  }

  /** An object, preceded by a digest of its class's fields where that class first occurs in an entry. */
  private static final class Fields extends Serializer<Object> {
    private final List<Field> fields = new ArrayList<>();
    private final Constructor<?> record;
    private final boolean entity;
    private final long shape;

    Fields(Class<Object> type) {
      ReflectionUtils.doWithFields(type, fields::add, field -> !Modifier.isStatic(field.getModifiers()));
      if (fields.removeIf(field -> Modifier.isTransient(field.getModifiers()))
          && ReflectionUtils.findMethod(type, "readObject", java.io.ObjectInputStream.class) != null) {
        throw new KryoException("a cached value cannot contain a " + type.getName() + ", which has its own readObject");
      }
      if (ReflectionUtils.findMethod(type, "readResolve") != null) {
        throw new KryoException("a cached value cannot contain a " + type.getName() + ", which has its own readResolve");
      }
      if (type.isRecord()) {
        var names = Stream.of(type.getRecordComponents()).map(RecordComponent::getName).toList();
        fields.sort(Comparator.comparing(field -> names.indexOf(field.getName())));
        record = canonicalConstructor(type);
      } else {
        // Plain fields come first, so that an object has its id when a cycle leads back to it.
        fields.sort(
            Comparator.comparing((Field field) -> !BeanUtils.isSimpleValueType(field.getType()))
                .thenComparing(Field::toGenericString));
        record = null;
      }
      fields.forEach(field -> field.setAccessible(true));
      entity = isEntity(type) && record == null;
      String description = fields.stream().map(Field::toGenericString).toList().toString();
      shape = UUID.nameUUIDFromBytes(description.getBytes(UTF_8)).getLeastSignificantBits();
    }

    @Override
    @SuppressWarnings("unchecked")
    public void write(Kryo kryo, Output output, Object value) {
      if (kryo.getGraphContext().put(this, this) == null) output.writeLong(shape);
      for (Field field : fields) kryo.writeClassAndObject(output, ReflectionUtils.getField(field, value));
    }

    @Override
    @SuppressWarnings("unchecked")
    public Object read(Kryo kryo, Input input, Class<?> type) {
      if (kryo.getGraphContext().put(this, this) == null && input.readLong() != shape) {
        throw new KryoException("the fields of " + type.getName() + " have changed");
      }
      if (record != null) return readRecord(kryo, input);
      // JPA, too, has an entity's constructor initialize its transient fields.
      Object value = entity ? BeanUtils.instantiateClass(type) : kryo.newInstance(type);
      kryo.reference(value);
      for (Field field : fields) ReflectionUtils.setField(field, value, kryo.readClassAndObject(input));
      return value;
    }

    private Constructor<?> canonicalConstructor(Class<?> type) {
      try {
        return type.getDeclaredConstructor(fields.stream().map(Field::getType).toArray(Class<?>[]::new));
      } catch (NoSuchMethodException impossible) {
        throw new AssertionError(impossible);
      }
    }

    /** Only its constructor can make a record, and one that escapes or converts a value would do so a second time. */
    private Object readRecord(Kryo kryo, Input input) {
      Object[] components = new Object[fields.size()];
      Arrays.setAll(components, i -> kryo.readClassAndObject(input));
      Object value = BeanUtils.instantiateClass(record, components);
      for (int i = 0; i < components.length; i++) {
        if (!Objects.deepEquals(components[i], ReflectionUtils.getField(fields.get(i), value))) {
          throw new KryoException("the constructor of " + record.getName() + " changes its " + fields.get(i).getName());
        }
      }
      return value;
    }
  }

  /** A collection or map. It is read as an ordinary one with the same order, also if it was a view or Hibernate's. */
  private static final class Members extends Serializer<Object> {
    @Override
    public void write(Kryo kryo, Output output, Object value) {
      // A view such as unmodifiableMap reveals only through its spliterator that a comparator finds its keys.
      Object keys = value instanceof Map<?, ?> map ? map.keySet() : value;
      Spliterator<?> order = keys instanceof Set<?> set ? set.spliterator() : Spliterators.emptySpliterator();
      boolean isSorted = value instanceof SortedSet || value instanceof SortedMap || order.hasCharacteristics(Spliterator.SORTED);
      output.writeBoolean(isSorted);
      if (value instanceof SortedSet<?> set) kryo.writeClassAndObject(output, set.comparator());
      else if (value instanceof SortedMap<?, ?> map) kryo.writeClassAndObject(output, map.comparator());
      else if (isSorted) kryo.writeClassAndObject(output, order.getComparator());
      if (value instanceof EnumMap<?, ?> map) kryo.writeClass(output, map.keySet().iterator().next().getDeclaringClass());
      Object[] members =
          value instanceof Map<?, ?> map
              ? map.entrySet().stream().flatMap(entry -> Stream.of(entry.getKey(), entry.getValue())).toArray()
              : ((Collection<?>) value).toArray();
      output.writeVarInt(members.length, true);
      for (Object member : members) kryo.writeClassAndObject(output, member);
    }

    @Override
    @SuppressWarnings("unchecked")
    public Object read(Kryo kryo, Input input, Class<?> type) {
      Object value = empty(kryo, input, type);
      // A field or a type argument may name such a class, and would then cause a ClassCastException.
      if (!type.isInstance(value) && within(List.of("java"), type) && type.getConstructors().length > 0) {
        throw new KryoException("a cached value cannot contain a " + type.getName());
      }
      kryo.reference(value);
      List<Object> members = new ArrayList<>();
      for (int left = input.readVarInt(true); left > 0; left--) members.add(kryo.readClassAndObject(input));
      Runnable fill =
          () -> {
            if (value instanceof Collection<?> collection) {
              collection.clear();
              ((Collection<Object>) collection).addAll(members);
            } else {
              var map = (Map<Object, Object>) value;
              map.clear();
              for (int i = 0; i < members.size(); i += 2) map.put(members.get(i), members.get(i + 1));
            }
          };
      fill.run();
      if (value instanceof List) return value;
      ((Graph) kryo).refills.add(() -> {
        fill.run();
        int size = value instanceof Map<?, ?> map ? 2 * map.size() : ((Collection<?>) value).size();
        if (size != members.size()) throw new KryoException("a " + type.getName() + " has members that are equal");
      });
      return value;
    }

    @SuppressWarnings("unchecked")
    private static Object empty(Kryo kryo, Input input, Class<?> type) {
      if (input.readBoolean()) {
        var order = (Comparator<?>) kryo.readClassAndObject(input);
        if (type == ConcurrentSkipListMap.class) return new ConcurrentSkipListMap<>(order);
        if (type == ConcurrentSkipListSet.class) return new ConcurrentSkipListSet<>(order);
        return Map.class.isAssignableFrom(type) ? new TreeMap<>(order) : new TreeSet<>(order);
      }
      if (type == EnumMap.class) return new EnumMap<>(kryo.readClass(input).getType());
      if (KEPT_COLLECTIONS.contains(type)) return BeanUtils.instantiateClass(type);
      if (Map.class.isAssignableFrom(type)) return new LinkedHashMap<>();
      return Set.class.isAssignableFrom(type) ? new LinkedHashSet<>() : new ArrayList<>();
    }
  }

  /** Kryo bounds the length of other arrays, but would allocate any that an entry names for this kind. */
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

  /** Kryo's own serializer drops the offset, and so moves a time in the hour that repeats when summer time ends. */
  private static final class ZonedDateTimes extends Serializer<ZonedDateTime> {
    @Override
    public void write(Kryo kryo, Output output, ZonedDateTime time) {
      output.writeLong(time.toEpochSecond());
      output.writeInt(time.getNano());
      output.writeString(time.getZone().getId());
    }

    @Override
    public ZonedDateTime read(Kryo kryo, Input input, Class<? extends ZonedDateTime> type) {
      return Instant.ofEpochSecond(input.readLong(), input.readInt()).atZone(ZoneId.of(input.readString()));
    }
  }

  /** Kryo's own serializer drops a locale's script and extensions. */
  private static final class Locales extends Serializer<Locale> {
    @Override
    public void write(Kryo kryo, Output output, Locale locale) {
      String tag = locale.toLanguageTag();
      if (!Locale.forLanguageTag(tag).equals(locale)) throw new KryoException("the locale " + locale + " is ill-formed");
      output.writeString(tag);
    }

    @Override
    public Locale read(Kryo kryo, Input input, Class<? extends Locale> type) {
      return Locale.forLanguageTag(input.readString());
    }
  }
}
