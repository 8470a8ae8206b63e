package cacheservice.spring;

import com.esotericsoftware.kryo.Kryo;
import com.esotericsoftware.kryo.KryoException;
import com.esotericsoftware.kryo.Serializer;
import com.esotericsoftware.kryo.io.Input;
import com.esotericsoftware.kryo.io.Output;
import java.io.IOException;
import java.io.ObjectOutputStream;
import java.io.OutputStream;
import java.lang.reflect.Modifier;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Collections;
import java.util.Comparator;
import java.util.EnumMap;
import java.util.Hashtable;
import java.util.IdentityHashMap;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.LinkedList;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.PriorityQueue;
import java.util.Properties;
import java.util.Queue;
import java.util.Set;
import java.util.SortedMap;
import java.util.SortedSet;
import java.util.Spliterator;
import java.util.Stack;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.Vector;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedDeque;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.ConcurrentSkipListMap;
import java.util.concurrent.ConcurrentSkipListSet;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CopyOnWriteArraySet;
import java.util.stream.Stream;
import org.springframework.beans.BeanUtils;
import org.springframework.util.LinkedCaseInsensitiveMap;

/**
 * A collection or map of the JDK, Kotlin or Hibernate. It is read as one that finds and orders its
 * members in the same way, and is refused if there is no such one.
 */
final class Members extends Serializer<Object> {
  private static final int PLAIN = 0;
  private static final int SORTED = 1;
  private static final int BY_ACCESS = 2;

  /** Is added to the kind if the members follow later. */
  private static final int HOLLOW = 4;

  private static final List<String> LIBRARIES =
      List.of("java.util", "org.hibernate.collection", "kotlin.collections");
  private static final Set<Class<?>> KEPT =
      Set.of(
          ArrayDeque.class,
          LinkedList.class,
          Vector.class,
          Stack.class,
          Hashtable.class,
          ConcurrentHashMap.class,
          ConcurrentLinkedQueue.class,
          ConcurrentLinkedDeque.class,
          CopyOnWriteArrayList.class,
          CopyOnWriteArraySet.class);

  /** Whether collections of this class differ in how they behave. */
  private final boolean needsDescription;

  /** Whether a field or a type argument may name the class, so that no other can stand for it. */
  private final boolean needsClass;

  private final boolean isUnmodifiable;

  Members(Class<?> type) {
    boolean holdsFunction =
        Stream.of(type.getDeclaredFields())
            .anyMatch(field -> field.getType().getName().startsWith("kotlin.jvm.functions."));
    if (holdsFunction
        || Stream.of(IdentityHashMap.class, Properties.class, PriorityQueue.class)
            .anyMatch(special -> special.isAssignableFrom(type.getNestHost()))) {
      throw hasOwnBehaviour(type);
    }
    String name = type.getName();
    needsDescription = type == LinkedHashMap.class || name.contains(".AbstractMap$");
    needsClass =
        name.startsWith("java.")
                && Modifier.isPublic(type.getModifiers())
                && type.getConstructors().length > 0
            || Queue.class.isAssignableFrom(type);
    isUnmodifiable =
        name.matches("java\\.util\\.(ImmutableCollections\\$|Collections\\$(Empty|Singleton)).*");
  }

  static boolean handles(Class<?> type) {
    return isOfLibrary(type)
            && (Collection.class.isAssignableFrom(type) || Map.class.isAssignableFrom(type))
        || type == LinkedCaseInsensitiveMap.class;
  }

  static boolean isOfLibrary(Class<?> type) {
    return ValueGraph.within(LIBRARIES, type);
  }

  static KryoException hasOwnBehaviour(Class<?> type) {
    return ValueGraph.refusal(
        type, ", which a hit could not behave like. Copy its members into an ordinary collection");
  }

  /** Returns the members of a collection, or the keys and values of a map in turns. */
  static Object[] of(Object value) {
    return value instanceof Map<?, ?> map
        ? map.entrySet().stream()
            .flatMap(entry -> Stream.of(entry.getKey(), entry.getValue()))
            .toArray()
        : ((Collection<?>) value).toArray();
  }

  @Override
  public void write(Kryo kryo, Output output, Object value) {
    var graph = (ValueGraph) kryo;
    boolean isHollow = graph.hollow == value && !isUnmodifiable;
    if (isHollow) {
      graph.hollow = null;
    }
    graph.describesCollections |= needsDescription;
    int kind = kindOf(value);
    output.writeByte(isHollow ? kind + HOLLOW : kind);
    switch (value) {
      case SortedSet<?> set -> kryo.writeClassAndObject(output, set.comparator());
      case SortedMap<?, ?> map -> kryo.writeClassAndObject(output, map.comparator());
      case EnumMap<?, ?> map -> kryo.writeClass(output, keyTypeOf(map));
      case LinkedCaseInsensitiveMap<?> map -> kryo.writeClassAndObject(output, map.getLocale());
      case Object _ when kind == SORTED ->
          kryo.writeClassAndObject(output, keysOf(value).spliterator().getComparator());
      default -> requireEquality(value);
    }
    if (!isHollow) {
      writeMembers(kryo, output, value);
    }
  }

  static void writeMembers(Kryo kryo, Output output, Object value) {
    Object[] members = of(value);
    output.writeVarInt(members.length, true);
    for (Object member : members) {
      kryo.writeClassAndObject(output, member);
    }
  }

  /** An empty one shows it only to serialization. */
  private static Class<?> keyTypeOf(EnumMap<?, ?> map) {
    if (!map.isEmpty()) {
      return map.keySet().iterator().next().getDeclaringClass();
    }
    var seen = new ArrayList<Class<?>>();
    try (var stream =
        new ObjectOutputStream(OutputStream.nullOutputStream()) {
          @Override
          protected void annotateClass(Class<?> type) {
            seen.add(type);
          }
        }) {
      stream.writeObject(map);
    } catch (IOException error) {
      throw new KryoException(error);
    }
    return seen.stream().filter(Class::isEnum).findFirst().orElseThrow();
  }

  private static Set<?> keysOf(Object value) {
    return value instanceof Map<?, ?> map
        ? map.keySet()
        : value instanceof Set<?> set ? set : Set.of();
  }

  private static int kindOf(Object value) {
    // A view reveals only through its spliterator that a comparator finds its keys.
    if (value instanceof SortedSet
        || value instanceof SortedMap
        || keysOf(value).spliterator().hasCharacteristics(Spliterator.SORTED)) {
      return SORTED;
    }
    return value instanceof LinkedHashMap<?, ?> map && isOrderedByAccess(map) ? BY_ACCESS : PLAIN;
  }

  @SuppressWarnings("unchecked")
  private static boolean isOrderedByAccess(LinkedHashMap<?, ?> map) {
    var twin = (LinkedHashMap<Object, Object>) map.clone();
    twin.clear();
    twin.put(1, 1);
    twin.put(2, 2);
    twin.get(1);
    return twin.firstEntry().getKey().equals(2);
  }

  /**
   * A view, such as the keys of an AbstractMap, hides what finds its members. So it is asked for
   * one.
   */
  private static void requireEquality(Object value) {
    Set<?> keys = keysOf(value);
    for (Object key : keys) {
      if (!(key instanceof String text)) {
        return;
      }
      String upper = text.toUpperCase(Locale.ROOT);
      String other = upper.equals(text) ? text.toLowerCase(Locale.ROOT) : upper;
      if (!keys.contains(new String(text))
          || keys.contains(other) && keys.stream().noneMatch(other::equals)) {
        throw hasOwnBehaviour(value.getClass());
      } else if (!other.equals(text)) {
        return;
      }
    }
  }

  @Override
  public Object read(Kryo kryo, Input input, Class<?> type) {
    if (needsDescription) {
      ((ValueGraph) kryo).requireDescription(type);
    }
    int kind = input.readByte();
    Object store = empty(kryo, input, type, kind & ~HOLLOW);
    if (needsClass && !type.isInstance(store)) {
      throw hasOwnBehaviour(type);
    }
    Object value = isUnmodifiable ? unmodifiable(store) : store;
    kryo.reference(value);
    if ((kind & HOLLOW) == 0) {
      readMembers(kryo, input, store);
    }
    return value;
  }

  private static Object unmodifiable(Object store) {
    return switch (store) {
      case Map<?, ?> map -> Collections.unmodifiableMap(map);
      case Set<?> set -> Collections.unmodifiableSet(set);
      default -> Collections.unmodifiableList((List<?>) store);
    };
  }

  static void readMembers(Kryo kryo, Input input, Object store) {
    List<Object> members = new ArrayList<>();
    for (int left = input.readVarInt(true); left > 0; left--) {
      members.add(kryo.readClassAndObject(input));
    }
    fill(store, members);
    if (store instanceof List) {
      return;
    }
    Runnable refill =
        () -> {
          if (fill(store, members) != members.size()) {
            throw new KryoException(
                "a " + store.getClass().getName() + " has members that are equal");
          }
        };
    ((ValueGraph) kryo).refills.add(refill);
  }

  /** Returns how many of the members it has kept. */
  @SuppressWarnings("unchecked")
  private static int fill(Object store, List<Object> members) {
    if (store instanceof Collection<?> collection) {
      collection.clear();
      ((Collection<Object>) collection).addAll(members);
      return collection.size();
    }
    var map = (Map<Object, Object>) store;
    map.clear();
    for (int i = 0; i < members.size(); i += 2) {
      map.put(members.get(i), members.get(i + 1));
    }
    return 2 * map.size();
  }

  @SuppressWarnings("unchecked")
  private static Object empty(Kryo kryo, Input input, Class<?> type, int kind) {
    if (kind == SORTED) {
      var order = (Comparator<?>) kryo.readClassAndObject(input);
      if (type == ConcurrentSkipListMap.class) {
        return new ConcurrentSkipListMap<>(order);
      } else if (type == ConcurrentSkipListSet.class) {
        return new ConcurrentSkipListSet<>(order);
      }
      return Map.class.isAssignableFrom(type) ? new TreeMap<>(order) : new TreeSet<>(order);
    } else if (type == EnumMap.class) {
      return new EnumMap<>(kryo.readClass(input).getType());
    } else if (type == LinkedCaseInsensitiveMap.class) {
      return new LinkedCaseInsensitiveMap<>((Locale) kryo.readClassAndObject(input));
    } else if (KEPT.contains(type)) {
      return BeanUtils.instantiateClass(type);
    } else if (Map.class.isAssignableFrom(type)) {
      return new LinkedHashMap<>(16, 0.75f, kind == BY_ACCESS);
    }
    return Set.class.isAssignableFrom(type) ? new LinkedHashSet<>() : new ArrayList<>();
  }
}
