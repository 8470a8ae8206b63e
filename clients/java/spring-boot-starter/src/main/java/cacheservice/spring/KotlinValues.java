package cacheservice.spring;

import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.util.List;
import java.util.Optional;
import java.util.stream.Stream;
import kotlin.Lazy;
import kotlin.jvm.JvmClassMappingKt;
import kotlin.reflect.KClass;
import kotlin.reflect.KParameter;
import kotlin.reflect.full.KClasses;

/**
 * What only Kotlin's libraries know of a value. It is a class of its own, because they may be
 * absent.
 */
final class KotlinValues {
  private static final ClassValue<Optional<List<String>>> COMPONENTS =
      new ClassValue<>() {
        @Override
        protected Optional<List<String>> computeValue(Class<?> type) {
          KClass<?> kotlin = JvmClassMappingKt.getKotlinClass(type);
          if (kotlin.isCompanion()
              || kotlin.getConstructors().isEmpty()
                  && Stream.of(type.getDeclaredFields()).anyMatch(KotlinValues::isInstance)) {
            return Optional.of(List.of());
          }
          return Optional.ofNullable(
                  kotlin.isData() || kotlin.isValue()
                      ? KClasses.getPrimaryConstructor(kotlin)
                      : null)
              .map(constructor ->
                  constructor.getParameters().stream().map(KParameter::getName).toList());
        }
      };

  private KotlinValues() {}

  /**
   * Returns the fields that {@code equals} compares in a data class, a value class or an object,
   * and is empty for others.
   */
  static Optional<List<String>> components(Class<?> type) {
    return COMPONENTS.get(type);
  }

  private static boolean isInstance(Field field) {
    return field.getName().equals("INSTANCE") && Modifier.isStatic(field.getModifiers());
  }

  static Object valueIfInitialized(Object lazy) {
    return ((Lazy<?>) lazy).isInitialized() ? ((Lazy<?>) lazy).getValue() : null;
  }
}
