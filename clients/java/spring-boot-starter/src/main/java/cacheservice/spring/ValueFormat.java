package cacheservice.spring;

import cacheservice.ValueCodec;
import com.esotericsoftware.kryo.KryoException;
import com.esotericsoftware.kryo.io.Input;
import com.esotericsoftware.kryo.io.Output;
import com.esotericsoftware.kryo.util.Pool;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.util.*;
import org.springframework.core.ResolvableType;
import org.springframework.util.ClassUtils;

/** Turns values into entries with a {@link ValueGraph}, and back. Whatever would not come back as it was is an exception. */
final class ValueFormat implements EntryFormat {
  /** Tells our entries from those of other writers, and from another version of this format. */
  private static final int MAGIC = 0xCA5E0002;
  /** That of the entries that need {@link ValueGraph#describesCollections}. All versions of the starter share the others. */
  private static final int MAGIC_WITH_DESCRIPTIONS = 0xCA5E0003;

  private static final byte ADDED = 0x1F;
  private static final int MAX_BYTES = 64 << 20;

  private final Pool<ValueGraph> graphs;

  /** {@code hibernate} is null in an application without it. */
  ValueFormat(List<String> packages, ClassLoader loader, HibernateValues hibernate) {
    var constants = new Constants(new StaticFields(packages, loader), new States(packages));
    this.graphs =
        new Pool<>(true, true, 64) {
          @Override
          protected ValueGraph create() {
            return new ValueGraph(packages, loader, constants, hibernate);
          }
        };
  }

  /** An entry of another type than the expected one is undecodable, as after a method's return type has changed. */
  @Override
  public ValueCodec<Object> codec(ResolvableType expected) {
    return new Codec(this, expected);
  }

  /** The near cache shares an immutable value among the callers whose codecs are equal. */
  private record Codec(ValueFormat format, ResolvableType expected) implements ValueCodec<Object> {
    @Override
    public byte[] encode(Object value) {
      return format.encode(value, expected);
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

  @Override
  public ValueCodec<Object> codecOfAdded(Object unused) {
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

  /** It reads the entry back, so that nothing is stored that a hit could not restore. */
  private byte[] encode(Object value, ResolvableType expected) {
    ValueGraph graph = graphs.obtain();
    var output = new Output(256, MAX_BYTES);
    output.writeInt(MAGIC);
    graph.describesCollections = false;
    graph.writeClassAndObject(output, value);
    byte[] bytes = output.toBytes();
    if (graph.describesCollections) ByteBuffer.wrap(bytes).order(ByteOrder.LITTLE_ENDIAN).putInt(MAGIC_WITH_DESCRIPTIONS);
    List<Object> originals = List.copyOf(graph.incomplete);
    graph.incomplete.clear();
    graph.isReadingBack = true;
    require(expected, read(graph, bytes));
    graph.isReadingBack = false;
    if (!originals.isEmpty()) UnstoredFields.requireRestored(originals, graph.incomplete);
    free(graph);
    return bytes;
  }

  byte[] encode(Object value) {
    return encode(value, ResolvableType.NONE);
  }

  Object decode(byte[] bytes) {
    ValueGraph graph = graphs.obtain();
    Object value = read(graph, bytes);
    free(graph);
    return value;
  }

  private static Object read(ValueGraph graph, byte[] bytes) {
    var input = new Input(bytes);
    input.setMaxArraySize(bytes.length);
    int magic = input.readInt();
    graph.describesCollections = magic == MAGIC_WITH_DESCRIPTIONS;
    if (magic != MAGIC && !graph.describesCollections) throw new KryoException("the entry was not written by this starter");
    try {
      Object value = graph.readClassAndObject(input);
      graph.refills.forEach(Runnable::run);
      return value;
    } catch (LinkageError | StackOverflowError error) {
      throw new KryoException(error);
    }
  }

  private void free(ValueGraph graph) {
    graph.refills.clear();
    graph.incomplete.clear();
    graphs.free(graph);
  }
}
