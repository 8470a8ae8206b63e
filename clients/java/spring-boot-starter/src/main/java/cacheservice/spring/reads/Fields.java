package cacheservice.spring.reads;

import java.lang.reflect.Field;
import java.util.function.UnaryOperator;
import org.springframework.util.ReflectionUtils;

/** Reaches the fields of frameworks that offer no hook. Another version may lack them. */
final class Fields {
  private Fields() {}

  /** Returns null if there is no such field, or it cannot be reached. */
  static Field find(Object owner, String name) {
    Field field = ReflectionUtils.findField(owner.getClass(), name);
    return field != null && field.trySetAccessible() ? field : null;
  }

  /** Returns null too if the field is not found. */
  static Object get(Object owner, String name) {
    return find(owner, name) instanceof Field field ? ReflectionUtils.getField(field, owner) : null;
  }

  /** Does nothing if the field is not found. */
  static void update(Object owner, String name, UnaryOperator<Object> change) {
    if (find(owner, name) instanceof Field field) {
      ReflectionUtils.setField(field, owner, change.apply(ReflectionUtils.getField(field, owner)));
    }
  }
}
