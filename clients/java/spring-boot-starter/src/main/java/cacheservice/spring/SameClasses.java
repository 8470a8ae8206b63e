package cacheservice.spring;

import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.util.Collection;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.springframework.util.ObjectUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Compares the classes in one value with those in its copy from JSON, which forgets a subclass, and
 * what was in a field of the type Object. A collection may come back as another one of its declared
 * type.
 */
final class SameClasses {
  private final Set<Object> seen = Collections.newSetFromMap(new IdentityHashMap<>());

  boolean test(Object value, Object copy) {
    return switch (value) {
      case null -> copy == null;
      case Optional<?> optional ->
          copy instanceof Optional<?> other && test(optional.orElse(null), other.orElse(null));
      case Map<?, ?> map ->
          copy instanceof Map<?, ?> other
              && test(map.keySet(), other.keySet())
              && map.entrySet().stream()
                  .allMatch(each ->
                      !other.containsKey(each.getKey())
                          || test(each.getValue(), other.get(each.getKey())));
      case List<?> list -> copy instanceof List<?> other && inOrder(list, other);
      case Collection<?> members ->
          copy instanceof Collection<?> other
              && members.size() == other.size()
              && classesOf(members).equals(classesOf(other));
      default ->
          copy != null
              && value.getClass() == copy.getClass()
              && (value == copy || !seen.add(copy) || inFields(value, copy));
    };
  }

  private boolean inOrder(List<?> values, List<?> copies) {
    var next = copies.iterator();
    return values.size() == copies.size()
        && values.stream().allMatch(value -> test(value, next.next()));
  }

  /** A field that the application has told Jackson to ignore is unset or empty in the copy. */
  private boolean inFields(Object value, Object copy) {
    return Stream.<Class<?>>iterate(value.getClass(), type -> type != null, Class::getSuperclass)
        .flatMap(type -> Stream.of(type.getDeclaredFields()))
        .filter(SameClasses::isCompared)
        .allMatch(field -> {
          var own = ReflectionUtils.getField(field, value);
          var other = ReflectionUtils.getField(field, copy);
          return own == null || ObjectUtils.isEmpty(other) || test(own, other);
        });
  }

  private static boolean isCompared(Field field) {
    return (field.getModifiers() & (Modifier.STATIC | Modifier.TRANSIENT)) == 0
        && !field.getType().isPrimitive()
        && !field.getDeclaringClass().getName().startsWith("java.")
        && field.trySetAccessible();
  }

  private static Set<Class<?>> classesOf(Collection<?> members) {
    return members.stream()
        .filter(each -> !(each == null || each instanceof Collection || each instanceof Map))
        .map(Object::getClass)
        .collect(Collectors.toSet());
  }
}
