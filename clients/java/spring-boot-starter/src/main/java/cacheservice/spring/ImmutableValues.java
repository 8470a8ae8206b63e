package cacheservice.spring;

import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.net.URI;
import java.util.*;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Finds the values that all callers may share: the JDK's immutable types, and objects whose fields are all final and
 * refer to such values. It looks at the objects, since a declared type such as List promises nothing.
 */
final class ImmutableValues {
  private static final Set<Class<?>> SMALL_VALUES = Set.of(UUID.class, Locale.class, Currency.class, OptionalInt.class, OptionalLong.class, OptionalDouble.class);
  private static final int OBJECT_BYTES = 24, FIELD_BYTES = 8;

  private ImmutableValues() {}

  /** Returns about how many bytes of memory the value takes, or -1 if any part of it can be changed. */
  static long sizeOf(Object value) {
    Set<Object> seen = Collections.newSetFromMap(new IdentityHashMap<>());
    List<Object> left = new ArrayList<>(List.of(value));
    long total = 0;
    while (!left.isEmpty()) {
      Object next = left.remove(left.size() - 1);
      if (next == null || next instanceof Enum || !seen.add(next)) continue;
      int before = left.size();
      long size = ownSize(next, left);
      if (size < 0) return -1;
      total += OBJECT_BYTES + size + (long) FIELD_BYTES * (left.size() - before);
    }
    return total;
  }

  /** Adds the object's members to {@code parts}. */
  private static long ownSize(Object value, List<Object> parts) {
    Class<?> type = value.getClass();
    if (value instanceof String text) return OBJECT_BYTES + 2L * text.length();
    if (ClassUtils.isPrimitiveWrapper(type)) return 0;
    if (SMALL_VALUES.contains(type) || type.getPackageName().equals("java.time")) return 3 * OBJECT_BYTES;
    if (type == BigInteger.class || type == BigDecimal.class || type == URI.class) return 3 * OBJECT_BYTES + 4L * value.toString().length();
    if (value instanceof Optional<?> optional) {
      optional.ifPresent(parts::add);
    } else if (type.getName().startsWith("java.util.ImmutableCollections$")) { // As from List.copyOf in a record's constructor.
      if (value instanceof Map<?, ?> map) map.forEach((key, member) -> Collections.addAll(parts, key, member));
      else parts.addAll((Collection<?>) value);
    } else {
      return type.isArray() || type.getName().startsWith("java.") || !addFinalFields(value, parts) ? -1 : 0;
    }
    return 0;
  }

  private static boolean addFinalFields(Object value, List<Object> parts) {
    List<Field> fields = new ArrayList<>();
    ReflectionUtils.doWithFields(value.getClass(), fields::add, field -> !Modifier.isStatic(field.getModifiers()));
    if (!fields.stream().allMatch(field -> Modifier.isFinal(field.getModifiers()) && field.trySetAccessible())) return false;
    fields.forEach(field -> parts.add(field.getType().isPrimitive() ? null : ReflectionUtils.getField(field, value)));
    return true;
  }
}
