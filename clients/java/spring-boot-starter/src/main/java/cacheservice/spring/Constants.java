package cacheservice.spring;

import com.esotericsoftware.kryo.Kryo;
import com.esotericsoftware.kryo.KryoException;
import com.esotericsoftware.kryo.Serializer;
import com.esotericsoftware.kryo.io.Input;
import com.esotericsoftware.kryo.io.Output;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.util.Arrays;
import java.util.Collection;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashMap;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.springframework.util.ReflectionUtils;
import org.springframework.util.function.SingletonSupplier;

/**
 * Keeps the identity of singletons and constants. An object in a static final field, such as a
 * Kotlin {@code object}, is stored as the name of that field, and a hit is the reader's own
 * instance, if that is in the same state. An object without {@code equals} that its class keeps in
 * any other way is refused.
 */
final class Constants {
  /**
   * Takes the place of the digest in {@link ObjectFields}, so that a reader who knows no constants
   * misses.
   */
  private static final long MARK = 0xC0_57A7_5EED_0001L;

  /**
   * What one class has.
   *
   * @param registries the other static fields in which it may keep instances
   */
  private record Known(
      Map<Object, String> names, Map<String, Object> instances, List<Field> registries) {}

  private final StaticFields statics;
  private final States states;
  private final Map<Class<?>, Known> known = new ConcurrentHashMap<>();

  Constants(StaticFields statics, States states) {
    this.statics = statics;
    this.states = states;
  }

  /** Returns the serializer of a class, whose other instances go to {@code copies}. */
  Serializer<Object> serializer(Class<?> type, Supplier<Serializer<Object>> copies) {
    Known own = known.get(type);
    if (own == null) { // Outside of the map's lock, since it may initialize classes.
      own = find(type);
      known.put(type, own);
    }
    return own.names.isEmpty() && own.registries.isEmpty()
        ? copies.get()
        : new ByName(own, SingletonSupplier.of(copies));
  }

  /** A name has all the fields of an instance, which may differ in another process. */
  private Known find(Class<?> type) {
    Map<Object, String> names = new IdentityHashMap<>();
    for (Field field :
        statics.finalOnes(type).stream().sorted(Comparator.comparing(Constants::nameOf)).toList()) {
      if (valueOf(field) instanceof Object value && value.getClass() == type) {
        names.merge(value, nameOf(field) + " ", String::concat);
      }
    }
    Map<String, Object> instances = new HashMap<>();
    names.forEach((value, name) -> instances.put(name, value));
    boolean hasEquals =
        ReflectionUtils.findMethod(type, "equals", Object.class).getDeclaringClass()
            != Object.class;
    return new Known(
        names,
        instances,
        hasEquals
            ? List.of()
            : StaticFields.ownOnes(type).stream().filter(Constants::isRegistry).toList());
  }

  private static String nameOf(Field field) {
    return field.getDeclaringClass().getName() + "." + field.getName();
  }

  private static Object valueOf(Field field) {
    try {
      return ReflectionUtils.getField(field, null);
    } catch (LinkageError cannotBeInitialized) {
      return null;
    }
  }

  private static boolean isRegistry(Field field) {
    Class<?> type = field.getType();
    if (type == field.getDeclaringClass()) {
      return !Modifier.isFinal(field.getModifiers());
    }
    return type.getName().equals("kotlin.Lazy")
        || Stream.of(Collection.class, Map.class, Object[].class, AtomicReference.class)
            .anyMatch(each -> each.isAssignableFrom(type));
  }

  private static Object[] contentsOf(Field registry) {
    Object value = valueOf(registry);
    if (value == null || registry.getType() == registry.getDeclaringClass()) {
      return new Object[] {value};
    }
    return switch (value) {
      case Object[] members -> members;
      case AtomicReference<?> reference -> new Object[] {reference.get()};
      case Collection<?> _, Map<?, ?> _ -> Members.of(value);
      default -> new Object[] {KotlinValues.valueIfInitialized(value)};
    };
  }

  private final class ByName extends Serializer<Object> {
    private final Known known;
    private final Supplier<Serializer<Object>> copies;

    ByName(Known known, Supplier<Serializer<Object>> copies) {
      this.known = known;
      this.copies = copies;
    }

    @Override
    @SuppressWarnings("unchecked")
    public void write(Kryo kryo, Output output, Object value) {
      var kept = (Set<Object>) kryo.getGraphContext().get(this);
      if (kept == null) {
        kept = registered();
        kryo.getGraphContext().put(this, kept);
        output.writeLong(MARK);
      }
      String name = known.names.get(value);
      if (name == null && kept.contains(value)) {
        throw ValueGraph.refusal(
            value.getClass(),
            " that its class keeps, because a hit would not be that instance."
                + " Give the class equals and hashCode,"
                + " or make the instance a static final field");
      }
      output.writeString(name);
      if (name == null) {
        copies.get().write(kryo, output, value);
      } else {
        output.writeLong(states.digest(value));
      }
    }

    private Set<Object> registered() {
      Set<Object> all = Collections.newSetFromMap(new IdentityHashMap<>());
      known.registries.forEach(field -> all.addAll(Arrays.asList(contentsOf(field))));
      return all;
    }

    @Override
    public Object read(Kryo kryo, Input input, Class<?> type) {
      if (((ValueGraph) kryo).isFirst(this) && input.readLong() != MARK) {
        throw new KryoException(
            "the entry does not say whether its " + type.getName() + " is a constant");
      }
      String name = input.readString();
      Object value =
          name == null ? copies.get().read(kryo, input, type) : known.instances.get(name);
      if (value == null || name != null && input.readLong() != states.digest(value)) {
        throw new KryoException("a constant of " + type.getName() + " has changed");
      }
      return value;
    }
  }
}
