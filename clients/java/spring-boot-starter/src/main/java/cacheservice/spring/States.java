package cacheservice.spring;

import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.atomic.AtomicReference;
import org.springframework.beans.BeanUtils;
import org.springframework.core.KotlinDetector;
import org.springframework.util.ReflectionUtils;

/**
 * Tells whether two processes have the same in one of the {@link Constants}. A method may have
 * filled the instance that it returns, and a process in which it has not run must miss.
 */
final class States {
  private static final int DEPTH = 6;
  private static final ClassValue<List<Field>> FIELDS =
      new ClassValue<>() {
        @Override
        protected List<Field> computeValue(Class<?> type) {
          // The properties of a Kotlin object are static.
          boolean isObject =
              KotlinDetector.isKotlinType(type)
                  && ReflectionUtils.findField(type, "INSTANCE", type) != null;
          var fields = new ArrayList<Field>();
          ReflectionUtils.doWithFields(
              type,
              fields::add,
              field ->
                  (!Modifier.isStatic(field.getModifiers()) || isObject && field.getType() != type)
                      && !UnstoredFields.includes(field)
                      && !field.isSynthetic()
                      && field.trySetAccessible());
          return fields.stream().sorted(Comparator.comparing(Field::toString)).toList();
        }
      };

  private final List<String> packages;

  States(List<String> packages) {
    this.packages = packages;
  }

  /** It leaves out the objects of libraries, such as a logger, which differ in each process. */
  long digest(Object constant) {
    return ofFields(constant, DEPTH);
  }

  private long ofFields(Object value, int depth) {
    long digest = 1;
    for (Field field : FIELDS.get(value.getClass())) {
      digest = mix(digest, of(ReflectionUtils.getField(field, value), depth - 1));
    }
    return digest;
  }

  private long of(Object value, int depth) {
    if (value == null || depth < 0) {
      return 0;
    }
    return switch (value) {
      case Enum<?> constant -> ofText(constant.name());
      case Optional<?> optional -> of(optional.orElse(null), depth);
      case AtomicReference<?> reference -> of(reference.get(), depth - 1);
      case Map<?, ?> map -> of(map.entrySet(), depth);
      case Map.Entry<?, ?> entry ->
          mix(mix(1, of(entry.getKey(), depth - 1)), of(entry.getValue(), depth - 1));
      // The order of a set may differ in each process.
      case Set<?> set -> set.stream().mapToLong(each -> mix(1, of(each, depth - 1))).sum();
      case Collection<?> members -> of(members.toArray(), depth);
      case Object[] members ->
          Arrays.stream(members).mapToLong(each -> of(each, depth - 1)).reduce(1, States::mix);
      case Object _ when ValueGraph.within(packages, value.getClass()) -> ofFields(value, depth);
      case Object _ when BeanUtils.isSimpleProperty(value.getClass()) ->
          ofText(Arrays.deepToString(new Object[] {value}));
      default -> 1;
    };
  }

  private static long ofText(String text) {
    return text.chars().asLongStream().reduce(1, States::mix);
  }

  private static long mix(long digest, long part) {
    return Long.rotateLeft((31 * digest + part) * 0x9E37_79B9_7F4A_7C15L, 29);
  }
}
