package cacheservice.spring;

import com.esotericsoftware.kryo.Kryo;
import com.esotericsoftware.kryo.KryoException;
import com.esotericsoftware.kryo.Serializer;
import com.esotericsoftware.kryo.io.Input;
import com.esotericsoftware.kryo.io.Output;
import java.io.IOException;
import java.io.ObjectOutputStream;
import java.io.OutputStream;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.NavigableMap;
import java.util.NavigableSet;
import java.util.SequencedCollection;
import java.util.SequencedMap;
import java.util.SequencedSet;
import java.util.Set;
import java.util.SortedMap;
import java.util.SortedSet;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.springframework.util.ReflectionUtils;

/**
 * A wrapper from {@link Collections}, such as {@code unmodifiableMap}. It behaves like what it
 * wraps, so that is stored or refused in its place, and wrapped again.
 */
final class Wrappers extends Serializer<Object> {
  private static final Pattern NAME =
      Pattern.compile(
          "java\\.util\\.Collections\\$"
              + "(Unmodifiable|Synchronized|Checked|(?:Sequenced)?SetFromMap).*");

  /** Each comes before those that it extends. */
  private static final List<Class<?>> INTERFACES =
      List.of(
          NavigableMap.class,
          SortedMap.class,
          SequencedMap.class,
          Map.class,
          NavigableSet.class,
          SortedSet.class,
          SequencedSet.class,
          Set.class,
          List.class,
          SequencedCollection.class,
          Collection.class);

  /** Null for a checked collection, whose members have passed its check. */
  private final Method wrap;

  Wrappers(Class<?> type) {
    Matcher name = NAME.matcher(type.getName());
    String word = name.matches() ? name.group(1) : "";
    Class<?> kind =
        INTERFACES.stream().filter(each -> each.isAssignableFrom(type)).findFirst().orElseThrow();
    wrap =
        switch (word) {
          case "Checked" -> null;
          case "SetFromMap" -> factory("newSetFromMap", Map.class);
          case "SequencedSetFromMap" -> factory("newSequencedSetFromMap", SequencedMap.class);
          default -> factory(word.toLowerCase(Locale.ROOT) + kind.getSimpleName(), kind);
        };
  }

  private static Method factory(String name, Class<?> parameter) {
    return ReflectionUtils.findMethod(Collections.class, name, parameter);
  }

  static boolean handles(Class<?> type) {
    return NAME.matcher(type.getName()).matches()
        && (Collection.class.isAssignableFrom(type) || Map.class.isAssignableFrom(type));
  }

  /** The members come last, so that a cycle among them finds the wrapper. */
  @Override
  public void write(Kryo kryo, Output output, Object value) {
    var graph = (ValueGraph) kryo;
    graph.describesCollections = true;
    Object core = coreOf(value);
    final Object outer = graph.hollow;
    graph.hollow = core;
    kryo.writeClassAndObject(output, core);
    boolean lacksMembers = graph.hollow == null;
    graph.hollow = outer;
    output.writeBoolean(lacksMembers);
    if (lacksMembers) {
      Members.writeMembers(kryo, output, core);
    }
  }

  @Override
  public Object read(Kryo kryo, Input input, Class<?> type) {
    ((ValueGraph) kryo).requireDescription(type);
    Object core = kryo.readClassAndObject(input);
    Object value = wrap == null ? core : ReflectionUtils.invokeMethod(wrap, null, core);
    kryo.reference(value);
    if (input.readBoolean()) {
      Members.readMembers(kryo, input, core);
    }
    return value;
  }

  private static Object coreOf(Object wrapper) {
    Object core = firstField(wrapper);
    if (wrapper instanceof List<?> list
        && !Members.handles(core.getClass())
        && !handles(core.getClass())) {
      return new ArrayList<>(list); // All lists find their members alike.
    } else if (core instanceof Collection || core instanceof Map) {
      // A getter may wrap a lazy association, which this loads.
      (core instanceof Map<?, ?> map ? map.entrySet() : (Collection<?>) core).iterator();
      return core;
    }
    // This is what writeReplace has made of it, as it does for List.of and EnumSet.
    if (!Members.isOfLibrary(core.getClass())) {
      throw Members.hasOwnBehaviour(core.getClass());
    }
    return switch (wrapper) {
      case Map<?, ?> map -> new LinkedHashMap<>(map);
      case Set<?> set -> new LinkedHashSet<>(set);
      default -> new ArrayList<>((Collection<?>) wrapper);
    };
  }

  /**
   * The JDK's fields are closed to reflection, but serialization shows each object before it writes
   * it.
   */
  private static Object firstField(Object wrapper) {
    var seen = new ArrayList<Object>();
    try (var stream =
        new ObjectOutputStream(OutputStream.nullOutputStream()) {
          {
            enableReplaceObject(true);
          }

          @Override
          protected Object replaceObject(Object object) {
            seen.add(object);
            return seen.size() == 1 ? object : null;
          }
        }) {
      stream.writeObject(wrapper);
    } catch (IOException error) {
      throw new KryoException(error);
    }
    return seen.get(1);
  }
}
