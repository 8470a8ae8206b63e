package cacheservice;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.math.BigDecimal;
import java.math.BigInteger;
import java.math.MathContext;
import java.math.RoundingMode;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.*;
import java.util.regex.Pattern;

/**
 * Fills a template such as {@code product:{id}:{locale}} as the clients of all languages do, so that different values
 * never give the same key. See "Keys from templates" in clients/conformance/PROTOCOL.md.
 *
 * <p>A value is null, text, a number, a boolean, a {@code byte[]}, a UUID, or an enum constant, whose name is written.
 *
 * <p>Two templates may spell the same key: with {@code user:{name}} and {@code user:{name}:email}, the name
 * {@code ada:email} spells that of Ada's address. Once the one with less literal text has done so, all loads of that key in
 * this process run without the cache, also if a separator and more text are added at one of its ends. Other calls, such as
 * a deletion, use the key as it is. The process remembers the last 5,000 such keys.
 */
public final class KeyTemplate {
  private static final Pattern PART = Pattern.compile("\\{\\{|}}|\\{([^{}]+)}|[^{}]+|(.)");
  private static final Pattern AMBIGUOUS = Pattern.compile("|None|'.*|[\\p{L}\\p{N}_]+\\(.*\\)", Pattern.DOTALL);
  private static final Pattern SEPARATOR = Pattern.compile("[^\\p{L}\\p{N}%]");

  private final List<String> names = new ArrayList<>(), literals = new ArrayList<>(), keyLiterals;
  private final TemplatePattern pattern;
  private final Set<Integer> escaped = new HashSet<>(Set.of((int) '%'));
  private volatile boolean isRegistered;

  /** Text that is written without quotes, such as {@code None(product)}. No string is written like a word with parentheses. */
  public record Marked(String text) {}

  /** Doubled braces stand for single ones. The names of the placeholders are only for the reader. */
  public static KeyTemplate of(String template) { return parse(template).register(); }

  /** Like {@link #of}, but other templates do not leave this one's keys to it. It is for those that only invalidate. */
  public static KeyTemplate parse(String template) { return new KeyTemplate(template); }

  /** From now on, other templates leave this one's keys to it. */
  public KeyTemplate register() {
    KeyTemplates.register(pattern);
    isRegistered = true;
    return this;
  }

  private KeyTemplate(String template) {
    var literal = new StringBuilder();
    for (var part = PART.matcher(template); part.find(); ) {
      if (part.group(2) != null) throw new IllegalArgumentException("the template " + template + " has a single brace");
      if (part.group(1) == null) {
        literal.append(part.group().matches("[{}]+") ? part.group().substring(1) : part.group());
        continue;
      }
      names.add(part.group(1));
      literals.add(literal.toString());
      literal.setLength(0);
    }
    literals.add(literal.toString());
    keyLiterals = new ArrayList<>(literals);
    for (int i = 1; i < names.size(); i++) {
      var separator = SEPARATOR.matcher(literals.get(i));
      boolean hasOne = separator.find();
      escaped.add(hasOne ? separator.group().codePointAt(0) : ':');
      if (!hasOne) keyLiterals.set(i, literals.get(i) + ":");
    }
    pattern = new TemplatePattern(template, keyLiterals, names, separators());
  }

  /** The names of the placeholders. */
  public List<String> names() { return List.copyOf(names); }

  /** The text of a key before, between and after the placeholders. */
  public List<String> literals() { return List.copyOf(keyLiterals); }

  /** The code points that are percent-encoded in values, apart from the percent sign. */
  public List<Integer> separators() { return escaped.stream().filter(each -> each != '%').toList(); }

  /** Returns a key of at most 1,024 bytes. */
  public String key(Object... values) {
    var whole = wholeKey(values);
    var key = bounded(whole);
    if (isRegistered && KeyTemplates.isTaken(whole, pattern)) KeyTemplates.contest(key);
    return key;
  }

  /** Returns null for a key that belongs to another template. Unlike after {@link #key}, that one's loads keep the cache. */
  public String ownKey(Object... values) {
    var whole = wholeKey(values);
    return KeyTemplates.isTaken(whole, pattern) ? null : bounded(whole);
  }

  private static String bounded(String key) { return shortened(key, 1_020, 959); }

  /** Returns the key before it is shortened. */
  public String wholeKey(Object... values) {
    var key = new StringBuilder(keyLiterals.get(0));
    for (int i = 0; i < count(values); i++) {
      var text = spelled(values[i]);
      boolean isQuoted = values[i] != null && !(values[i] instanceof Marked) && AMBIGUOUS.matcher(text).matches();
      key.append(encoded(isQuoted ? "'" + text + "'" : text, escaped)).append(keyLiterals.get(i + 1));
    }
    return key.toString();
  }

  /** Returns a tag of at most 128 bytes, in which nothing is quoted. */
  public String tag(Object... values) {
    var tag = new StringBuilder(literals.get(0));
    for (int i = 0; i < count(values); i++) tag.append(spelled(values[i])).append(literals.get(i + 1));
    return boundedTag(encoded(tag.toString(), Set.of(0)));
  }

  static String boundedTag(String tag) { return shortened(tag, 128, 59); }

  /** The SHA-256 in lowercase hexadecimal. */
  public static String digest(byte[] bytes) {
    try {
      return HexFormat.of().formatHex(MessageDigest.getInstance("SHA-256").digest(bytes));
    } catch (NoSuchAlgorithmException impossible) {
      throw new AssertionError(impossible);
    }
  }

  private int count(Object[] values) {
    if (values.length != names.size()) throw new IllegalArgumentException("expected values for " + names + ", got " + values.length);
    return values.length;
  }

  private static String encoded(String text, Set<Integer> escaped) {
    var result = new StringBuilder();
    text.codePoints().forEach(each -> {
      if (Character.getType(each) == Character.SURROGATE) { // UTF-8 cannot express it.
        result.append("%%ED%%%02X%%%02X".formatted(0x80 | each >> 6 & 0x3F, 0x80 | each & 0x3F));
      } else if (escaped.contains(each)) {
        result.append(HexFormat.of().withPrefix("%").withUpperCase().formatHex(Character.toString(each).getBytes(UTF_8)));
      } else {
        result.appendCodePoint(each);
      }
    });
    return result.toString();
  }

  private static String shortened(String text, int limit, int kept) {
    var bytes = text.getBytes(UTF_8);
    if (bytes.length <= limit) return text;
    while ((bytes[kept] & 0xC0) == 0x80) kept--;
    return new String(bytes, 0, kept, UTF_8) + "#" + digest(bytes);
  }

  private static String spelled(Object value) {
    if (value == null) return "None";
    if (value instanceof Marked marked) return marked.text;
    if (value instanceof Boolean truth) return truth ? "True" : "False";
    if (value instanceof byte[] bytes) return HexFormat.of().formatHex(bytes);
    if (value instanceof Enum<?> constant) return constant.name();
    if (value instanceof Double || value instanceof Float) return spelled(((Number) value).doubleValue());
    if (value instanceof CharSequence || value instanceof Character || value instanceof Long || value instanceof Integer || value instanceof Short
        || value instanceof Byte || value instanceof BigInteger || value instanceof BigDecimal || value instanceof UUID) {
      return value.toString();
    }
    throw new IllegalArgumentException(value.getClass().getName() + " has no stable spelling in a key; pass its fields");
  }

  /** {@code Double.toString} writes at least two digits, and so is not always the shortest. */
  private static String spelled(double number) {
    if (Double.isNaN(number)) return "nan";
    if (Math.copySign(1, number) < 0) return "-" + spelled(-number);
    if (Double.isInfinite(number)) return "inf";
    if (number == 0) return "0.0";
    BigDecimal exact = new BigDecimal(number), shortest = null;
    for (int precision = 1; shortest == null; precision++) {
      for (var mode : List.of(RoundingMode.UP, RoundingMode.HALF_EVEN)) { // Above a power of two, the gap is wider.
        var rounded = exact.round(new MathContext(precision, mode));
        if (Double.parseDouble(rounded.toString()) == number) shortest = rounded.stripTrailingZeros();
      }
    }
    int exponent = shortest.precision() - shortest.scale() - 1;
    if (exponent >= -4 && exponent < 16) return shortest.toPlainString() + (shortest.scale() > 0 ? "" : ".0");
    return shortest.scaleByPowerOfTen(-exponent).toPlainString() + String.format(Locale.ROOT, "e%+03d", exponent);
  }
}
