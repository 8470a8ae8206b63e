package cacheservice.spring;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.esotericsoftware.kryo.Kryo;
import com.esotericsoftware.kryo.KryoException;
import com.esotericsoftware.kryo.Serializer;
import com.esotericsoftware.kryo.io.Input;
import com.esotericsoftware.kryo.io.Output;
import java.io.ObjectInputStream;
import java.lang.reflect.Constructor;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.lang.reflect.RecordComponent;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;
import java.util.stream.Stream;
import org.springframework.beans.BeanUtils;
import org.springframework.util.ReflectionUtils;

/**
 * An object, preceded by a digest of its class's fields where that class first occurs in an entry.
 */
final class ObjectFields extends Serializer<Object> {
  private final List<Field> fields = new ArrayList<>();
  private final boolean isIncomplete;
  private final long shape;

  /** Null if none needs to run. */
  private final Constructor<?> constructor;

  /** The positions of the constructor's arguments among the fields. */
  private final int[] arguments;

  ObjectFields(Class<?> type) {
    ReflectionUtils.doWithFields(
        type, fields::add, field -> !Modifier.isStatic(field.getModifiers()));
    if (fields.removeIf(UnstoredFields::includes)
        && ReflectionUtils.findMethod(type, "readObject", ObjectInputStream.class) != null) {
      throw ValueGraph.refusal(type, ", which has its own readObject");
    }
    if (ReflectionUtils.findMethod(type, "readResolve") != null) {
      throw ValueGraph.refusal(type, ", which has its own readResolve");
    }
    if (type.isRecord()) {
      var names = Stream.of(type.getRecordComponents()).map(RecordComponent::getName).toList();
      fields.sort(Comparator.comparing(field -> names.indexOf(field.getName())));
    }
    List<Field> declared = List.copyOf(fields);
    List<Field> unstored = UnstoredFields.of(type);
    constructor = constructorOf(type, declared, unstored);
    if (!type.isRecord()) {
      // Plain fields come first, so that an object has its id when a cycle leads back to it.
      fields.sort(
          Comparator.comparing((Field field) -> !BeanUtils.isSimpleValueType(field.getType()))
              .thenComparing(Field::toGenericString));
    }
    if (constructor != null) {
      constructor.setAccessible(true);
    }
    int count = constructor == null ? 0 : constructor.getParameterCount();
    arguments = declared.stream().limit(count).mapToInt(fields::indexOf).toArray();
    fields.forEach(field -> field.setAccessible(true));
    isIncomplete = !unstored.isEmpty();
    var description =
        Stream.concat(fields.stream(), unstored.stream()).map(Field::toGenericString).toList();
    shape =
        UUID.nameUUIDFromBytes(description.toString().getBytes(UTF_8)).getLeastSignificantBits();
  }

  /**
   * A constructor makes a record, and initializes the fields that are not stored. It must take the
   * first fields in their order. Arguments rule out cycles, so there are as few as will do.
   */
  private static Constructor<?> constructorOf(
      Class<?> type, List<Field> fields, List<Field> unstored) {
    List<?> types = fields.stream().map(Field::getType).toList();
    List<Constructor<?>> fitting =
        Stream.of(type.getDeclaredConstructors())
            .filter(each -> each.getParameterCount() <= types.size())
            .filter(each ->
                List.of(each.getParameterTypes())
                    .equals(types.subList(0, each.getParameterCount())))
            .sorted(Comparator.comparing(Constructor::getParameterCount))
            .toList();
    if (type.isRecord()) {
      return fitting.getLast();
    }
    boolean isEntity = ValueGraph.isEntity(type);
    if (fitting.isEmpty() || unstored.isEmpty() && !isEntity) {
      return null;
    }
    if (!isEntity && unstored.stream().anyMatch(field -> Modifier.isFinal(field.getModifiers()))) {
      return fitting.getLast();
    }
    boolean hasObjects = unstored.stream().anyMatch(field -> !field.getType().isPrimitive());
    return hasObjects || fitting.getFirst().getParameterCount() == 0 ? fitting.getFirst() : null;
  }

  @Override
  public void write(Kryo kryo, Output output, Object value) {
    var graph = (ValueGraph) kryo;
    if (graph.isFirst(this)) {
      output.writeLong(shape);
    }
    for (Field field : fields) {
      kryo.writeClassAndObject(output, ReflectionUtils.getField(field, value));
    }
    if (isIncomplete) {
      graph.incomplete.add(value);
    }
  }

  @Override
  public Object read(Kryo kryo, Input input, Class<?> type) {
    var graph = (ValueGraph) kryo;
    if (graph.isFirst(this) && input.readLong() != shape) {
      throw new KryoException("the fields of " + type.getName() + " have changed");
    }
    Object value = arguments.length > 0 ? construct(kryo, input) : assign(kryo, input, type);
    if (isIncomplete) {
      graph.incomplete.add(value);
    }
    return value;
  }

  /** BeanUtils would replace a null by the default of a Kotlin parameter. */
  private Object instantiate(Object... passed) {
    try {
      return constructor.newInstance(passed);
    } catch (ReflectiveOperationException error) {
      Throwable cause = error.getCause() == null ? error : error.getCause();
      throw new KryoException(
          "the constructor of " + constructor.getName() + " has failed: " + cause, cause);
    }
  }

  /** Hibernate's collections are left out, because they may not be loaded. */
  private static Object[] membersOf(Object[] arguments) {
    return Stream.of(arguments)
        .filter(each -> each instanceof Collection || each instanceof Map)
        .filter(each -> each.getClass().getName().startsWith("java."))
        .map(Members::of)
        .toArray();
  }

  private Object assign(Kryo kryo, Input input, Class<?> type) {
    Object value = constructor == null ? kryo.newInstance(type) : instantiate();
    kryo.reference(value);
    for (Field field : fields) {
      ReflectionUtils.setField(field, value, kryo.readClassAndObject(input));
    }
    return value;
  }

  /**
   * A constructor that escapes or converts a value does so a second time, which a record cannot
   * undo.
   */
  private Object construct(Kryo kryo, Input input) {
    Object[] parts = new Object[fields.size()];
    Arrays.setAll(parts, _ -> kryo.readClassAndObject(input));
    Object[] passed = new Object[arguments.length];
    Arrays.setAll(passed, i -> parts[arguments[i]]);
    Object[] before = ((ValueGraph) kryo).isReadingBack ? membersOf(passed) : null;
    Object value = instantiate(passed);
    if (before != null && !Arrays.deepEquals(before, membersOf(passed))) {
      throw ValueGraph.refusal(
          value.getClass(), ", whose constructor would change a collection a second time");
    }
    for (int i = 0; i < parts.length; i++) {
      if (!(value instanceof Record)) {
        ReflectionUtils.setField(fields.get(i), value, parts[i]);
      } else if (!Objects.deepEquals(parts[i], ReflectionUtils.getField(fields.get(i), value))) {
        throw new KryoException(
            "the constructor of "
                + constructor.getName()
                + " changes its "
                + fields.get(i).getName());
      }
    }
    return value;
  }
}
