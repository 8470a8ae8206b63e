package cacheservice.spring.reads;

import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import org.springframework.beans.BeanUtils;
import org.springframework.util.ReflectionUtils;

/** Tells the arguments of a method that cannot lead it to an entity. */
final class Arguments {
  private static final int MAX_OBJECTS = 10_000;

  private Arguments() {}

  /** Whether they consist of simple values, and of records, pages and collections of these. */
  static boolean arePlain(Object[] arguments) {
    if (arguments == null) {
      return false;
    }
    var left = new ArrayDeque<Object>();
    left.add(arguments);
    for (int seen = 1; !left.isEmpty(); ) {
      Collection<?> parts = partsOf(left.pop());
      if (parts == null || (seen += parts.size()) > MAX_OBJECTS) {
        return false;
      }
      parts.stream().filter(Objects::nonNull).forEach(left::add);
    }
    return true;
  }

  /** Returns null for any other object. Hibernate's own collections would load when asked. */
  private static Collection<?> partsOf(Object value) {
    Class<?> type = value.getClass();
    boolean isOfJdk = type.getName().startsWith("java.util.");
    return switch (value) {
      case Object[] array -> Arrays.asList(array);
      case Optional<?> optional -> optional.stream().toList();
      case Collection<?> collection when isOfJdk -> collection;
      case Map<?, ?> map when isOfJdk -> List.of(map.keySet(), map.values());
      case Object _ when BeanUtils.isSimpleProperty(type) -> List.of();
      case Record _ -> fieldsOf(value);
      default ->
          type.getPackageName().equals("org.springframework.data.domain") ? fieldsOf(value) : null;
    };
  }

  private static List<Object> fieldsOf(Object value) {
    var fields = new ArrayList<Field>();
    ReflectionUtils.doWithFields(
        value.getClass(), fields::add, field -> !Modifier.isStatic(field.getModifiers()));
    return fields.stream().allMatch(Field::trySetAccessible)
        ? fields.stream().map(field -> ReflectionUtils.getField(field, value)).toList()
        : null;
  }
}
