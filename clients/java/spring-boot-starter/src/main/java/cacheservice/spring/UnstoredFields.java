package cacheservice.spring;

import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.ArrayList;
import java.util.Collection;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.stream.IntStream;
import org.springframework.util.ReflectionUtils;
import org.springframework.util.StringUtils;

/**
 * Transient fields, which may be secrets, and Kotlin's lazy properties never leave the process. A
 * value is cached only if a copy that is read from its entry has the same in them, or computes it
 * when asked.
 */
final class UnstoredFields {
  /** Bounds the comparison of one field, in objects. A larger one counts as different. */
  private static final int MAX_OBJECTS = 10_000;

  private static final String DELEGATE = "$delegate";
  private static final ClassValue<List<Field>> FIELDS =
      new ClassValue<>() {
        @Override
        protected List<Field> computeValue(Class<?> type) {
          var fields = new ArrayList<Field>();
          ReflectionUtils.doWithFields(
              type, fields::add, field -> includes(field) && !isBookkeeping(field));
          fields.forEach(field -> field.setAccessible(true));
          return List.copyOf(fields);
        }
      };

  /** For each original, its copy. */
  private final Map<Object, Object> copies = new IdentityHashMap<>();

  private UnstoredFields() {}

  static boolean includes(Field field) {
    boolean isLazy =
        field.getType().getName().equals("kotlin.Lazy") && field.getName().endsWith(DELEGATE);
    return !Modifier.isStatic(field.getModifiers())
        && (isLazy || Modifier.isTransient(field.getModifiers()));
  }

  /**
   * What the JDK's base classes of collections, compilers and JPA's weavers add is no part of a
   * value.
   */
  private static boolean isBookkeeping(Field field) {
    return field.getDeclaringClass().getName().startsWith("java.util.Abstract")
        || field.isSynthetic()
        || field.getName().startsWith("$$_hibernate_")
        || field.getName().startsWith("_persistence_");
  }

  /** Returns those that a copy must restore. */
  static List<Field> of(Class<?> type) {
    return FIELDS.get(type);
  }

  /**
   * Throws unless each copy has the fields of the original at its position. It may change the
   * copies.
   */
  static void requireRestored(List<Object> originals, List<Object> copies) {
    var comparison = new UnstoredFields();
    for (int i = 0; i < originals.size(); i++) {
      comparison.copies.put(originals.get(i), copies.get(i));
    }
    for (int i = 0; i < originals.size(); i++) {
      for (Field field : of(originals.get(i).getClass())) {
        if (!comparison.isRestored(field, originals.get(i), copies.get(i))) {
          throw ValueGraph.refusal(
              originals.get(i).getClass(),
              ", because a hit would lack its transient or lazy field "
                  + field.getName()
                  + ". Make that an ordinary field, or compute it from the others");
        }
      }
    }
  }

  private boolean isRestored(Field field, Object original, Object copy) {
    List<Runnable> questions =
        List.of(
            () -> {},
            () -> callGetter(field, copy),
            () -> Objects.hash(original, copy), // Only one of them may have been in a hash table.
            copy::toString);
    for (Runnable question : questions) {
      try {
        question.run();
      } catch (RuntimeException | StackOverflowError needsTheField) {
        continue;
      }
      if (isAlike(
          ReflectionUtils.getField(field, original), ReflectionUtils.getField(field, copy))) {
        return true;
      }
    }
    return false;
  }

  private static void callGetter(Field field, Object owner) {
    String name = field.getName().replace(DELEGATE, "");
    for (String each :
        List.of(name, "get" + StringUtils.capitalize(name), "is" + StringUtils.capitalize(name))) {
      if (ReflectionUtils.findMethod(owner.getClass(), each) instanceof Method getter
          && getter.getReturnType() != void.class) {
        ReflectionUtils.makeAccessible(getter);
        ReflectionUtils.invokeMethod(getter, owner);
      }
    }
  }

  /** Compares by structure, since a lambda or a Lazy equals only itself. */
  private boolean isAlike(Object original, Object copy) {
    var seen = new IdentityHashMap<Object, Object>();
    var left = new ArrayList<Object[]>();
    left.add(new Object[] {original, copy});
    while (!left.isEmpty() && seen.size() <= MAX_OBJECTS) {
      Object[] pair = left.removeLast();
      Object ours = pair[0];
      Object theirs = pair[1];
      if (ours == theirs) {
        continue;
      } else if (ours == null || theirs == null) {
        return false;
      } else if (copies.get(ours) == theirs || seen.put(ours, theirs) == theirs) {
        continue;
      }
      Object[] own = partsOf(ours);
      Object[] other = partsOf(theirs);
      if (own == null || other == null) {
        if (!Objects.deepEquals(ours, theirs)) {
          return false;
        }
      } else if (own.length != other.length || kindOf(ours) != kindOf(theirs)) {
        return false;
      } else {
        IntStream.range(0, own.length).forEach(i -> left.add(new Object[] {own[i], other[i]}));
      }
    }
    return left.isEmpty();
  }

  /** A copy of one of the JDK's collections may have another class. */
  private static Class<?> kindOf(Object value) {
    if (isOfJdk(value) && (value instanceof Collection || value instanceof Map)) {
      return value instanceof Map ? Map.class : Collection.class;
    }
    return value.getClass();
  }

  private static boolean isOfJdk(Object value) {
    return value.getClass().getName().startsWith("java.");
  }

  /** Returns null if only {@code equals} can tell. */
  private static Object[] partsOf(Object value) {
    if (value.getClass().isArray()) {
      return value instanceof Object[] members ? members : null;
    } else if (isOfJdk(value) && (value instanceof Collection || value instanceof Map)) {
      return Members.of(value);
    } else if (value.getClass() == Object.class
        || value.getClass().getPackageName().equals("java.util.concurrent.locks")) {
      return new Object[0]; // A lock.
    }
    var fields = new ArrayList<Field>();
    ReflectionUtils.doWithFields(
        value.getClass(), fields::add, field -> !Modifier.isStatic(field.getModifiers()));
    if (isOfJdk(value) || !fields.stream().allMatch(Field::trySetAccessible)) {
      return null;
    }
    return fields.stream().map(field -> ReflectionUtils.getField(field, value)).toArray();
  }
}
