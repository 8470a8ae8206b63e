package cacheservice.spring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.stream.Collectors.joining;

import cacheservice.KeyTemplate;
import java.lang.reflect.Array;
import java.lang.reflect.Field;
import java.lang.reflect.RecordComponent;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.net.URI;
import java.net.URLEncoder;
import java.sql.Timestamp;
import java.time.ZoneId;
import java.time.temporal.TemporalAccessor;
import java.time.temporal.TemporalAmount;
import java.util.*;
import java.util.regex.Pattern;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.springframework.cache.interceptor.SimpleKey;
import org.springframework.core.KotlinDetector;
import org.springframework.data.domain.PageRequest;
import org.springframework.data.domain.Pageable;
import org.springframework.data.domain.Sort;
import org.springframework.util.Assert;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Spells Spring's keys as text, so that different keys never have the same text.
 *
 * <p>Integers, UUIDs, booleans and most strings are spelled as in the other languages. Any other value is a word
 * followed by its parts in parentheses. A string that could be mistaken for one of these is quoted.
 */
final class KeySpelling {
  private static final boolean SPRING_DATA =
      ClassUtils.isPresent("org.springframework.data.domain.Sort", KeySpelling.class.getClassLoader());
  /** The template quotes the other strings that need it. */
  private static final Pattern LIKE_ANOTHER_TYPE =
      Pattern.compile("True|False|0|-?[1-9][0-9]*|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}");
  private static final Set<Class<?>> PLAIN =
      Set.of(Byte.class, Short.class, Integer.class, Long.class, BigInteger.class, UUID.class);
  /** Besides those of java.time, the types whose toString is complete and the same in every locale. */
  private static final Set<Class<?>> PRINTABLE =
      Set.of(Character.class, BigDecimal.class, URI.class, Currency.class);

  private final String namespace;
  private final KeyTemplate template;
  private final boolean keepsTypesApart;

  /** Different prefixes and names give different namespaces, because their slashes and colons are encoded. */
  KeySpelling(String prefix, String name) {
    this(prefix, name, true);
  }

  /** Without {@code keepsTypesApart}, the string "42" is the same key as the number, as it is in the other languages. */
  KeySpelling(String prefix, String name, boolean keepsTypesApart) {
    this.keepsTypesApart = keepsTypesApart;
    namespace = (prefix.isEmpty() ? "" : URLEncoder.encode(prefix, UTF_8) + "/") + URLEncoder.encode(name, UTF_8);
    Assert.isTrue(!name.isEmpty() && namespace.length() <= 512, "a cache's name and prefix must have 1 to 512 bytes");
    template = KeyTemplate.of(namespace + ":{key}");
  }

  /** Returns what all keys of this cache begin with, and no others. */
  String start() {
    return namespace + ":";
  }

  /** Throws IllegalArgumentException if the key, or a part of it, has no stable spelling. */
  String spell(Object key) {
    boolean isBare = key instanceof String text && !(keepsTypesApart && LIKE_ANOTHER_TYPE.matcher(text).matches());
    return template.key(isBare ? key : new KeyTemplate.Marked(part(key)));
  }

  private static String part(Object value) {
    if (value == null) return "None";
    Class<?> type = value.getClass();
    if (PLAIN.contains(type)) return value.toString();
    if (value instanceof String text) return "'" + text.replace("'", "''") + "'";
    if (value instanceof Boolean flag) return flag ? "True" : "False";
    if (value instanceof Enum<?> member) return call("Enum", member.getDeclaringClass().getName(), member.name());
    if (PRINTABLE.contains(type) || type.getName().startsWith("java.time.") && isTime(value)) {
      return call(type.getSimpleName(), value.toString());
    }
    // The first spelling omits the script of a locale without a language, and the second an ill-formed part.
    if (value instanceof Locale locale) return call("Locale", locale.toString(), locale.toLanguageTag());
    // The decimal digits of some numbers changed in Java 19.
    if (value instanceof Double || value instanceof Float) {
      return call(type.getSimpleName(), Double.toHexString(((Number) value).doubleValue()));
    }
    if (value instanceof Timestamp time) return call("Timestamp", time.getTime(), time.getNanos());
    if (value instanceof Date date) return call("Date", type.getName(), date.getTime());
    if (value instanceof byte[] bytes) return "bytes(" + HexFormat.of().formatHex(bytes) + ")";
    if (value instanceof Optional<?> optional) return join("Optional", optional.stream().map(KeySpelling::part));
    if (type == SimpleKey.class) return call("SimpleKey", (Object[]) field(value, "params"));
    if (type.isArray()) {
      return join("Array", IntStream.range(0, Array.getLength(value)).mapToObj(i -> part(Array.get(value, i))));
    }
    if (type.isRecord()) return record(value, Stream.of(type.getRecordComponents()).map(RecordComponent::getName));
    if (value instanceof List<?> list) return call("List", list.toArray());
    if (value instanceof Set<?> set) return join("Set", set.stream().map(KeySpelling::part).sorted());
    if (value instanceof Map<?, ?> map) {
      return join("Map", map.entrySet().stream().map(e -> call("Entry", e.getKey(), e.getValue())).sorted());
    }
    if (KotlinDetector.isKotlinReflectPresent() && KotlinDetector.isKotlinType(type)) {
      var components = KotlinValues.components(type);
      if (components.isPresent()) return record(value, components.get().stream());
    }
    if (SPRING_DATA) {
      if (type == PageRequest.class && value instanceof PageRequest page) {
        return call("PageRequest", page.getPageNumber(), page.getPageSize(), page.getSort());
      }
      if (type == Pageable.unpaged().getClass()) return call("Unpaged", ((Pageable) value).getSort());
      if (value instanceof Sort sort) return join("Sort", sort.stream().map(KeySpelling::part));
      if (value instanceof Sort.Order order) {
        return call(
            "Order", order.getProperty(), order.isAscending(), order.isIgnoreCase(), order.getNullHandling().name());
      }
    }
    throw new IllegalArgumentException(
        "a " + type.getName() + " cannot be part of a cache key, because it has no stable spelling. Make it a record or a data class,"
            + " or name the fields that matter, as in @Cacheable(key = \"#user.id\")");
  }

  private static String record(Object value, Stream<String> components) {
    var fields = components.map(name -> name + "=" + part(field(value, name)));
    return join("Record", Stream.concat(Stream.of(part(value.getClass().getName())), fields));
  }

  private static boolean isTime(Object value) {
    return value instanceof TemporalAccessor || value instanceof TemporalAmount || value instanceof ZoneId;
  }

  private static String call(String word, Object... parts) {
    return join(word, Arrays.stream(parts).map(KeySpelling::part));
  }

  private static String join(String word, Stream<String> parts) {
    return parts.collect(joining(",", word + "(", ")"));
  }

  private static Object field(Object owner, String name) {
    Field field = ReflectionUtils.findField(owner.getClass(), name);
    ReflectionUtils.makeAccessible(field);
    return ReflectionUtils.getField(field, owner);
  }
}
