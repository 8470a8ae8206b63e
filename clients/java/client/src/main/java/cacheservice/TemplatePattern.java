package cacheservice;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.List;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/** The keys that a template can spell, before they are shortened. */
final class TemplatePattern {
  final String text;
  final List<String> literals;
  /** The bytes of literal text. */
  final int size;
  /** For each placeholder, whether it is {*}, which an interceptor fills with a hash that no caller can choose. */
  private final List<Boolean> digests;
  private final List<Integer> separators;
  private final boolean hasDigest;
  private volatile Pattern expression;

  TemplatePattern(String text, List<String> literals, List<String> names, List<Integer> separators) {
    this.text = text;
    this.literals = literals;
    this.separators = separators;
    size = String.join("", literals).getBytes(UTF_8).length;
    digests = names.stream().map("*"::equals).toList();
    hasDigest = digests.contains(true);
  }

  /** Templates that differ only in the names of their fields share their keys. */
  boolean isLike(TemplatePattern other) { return other == this || literals.equals(other.literals) && digests.equals(other.digests); }

  /** Whether one of this template's keys belongs to the other. */
  boolean yieldsTo(TemplatePattern other, String key) {
    return !hasDigest && (other.hasDigest || other.size >= size) && !isLike(other) && other.expression().matcher(key).matches();
  }

  private Pattern expression() {
    if (expression != null) return expression;
    var field = separators.isEmpty() ? ".*" : separators.stream().map("\\x{%x}"::formatted).collect(Collectors.joining("", "[^", "]*"));
    var pattern = new StringBuilder(Pattern.quote(literals.get(0)));
    for (int i = 0; i < digests.size(); i++) pattern.append(digests.get(i) ? "[0-9a-f]{64}" : field).append(Pattern.quote(literals.get(i + 1)));
    return expression = Pattern.compile(pattern.toString(), Pattern.DOTALL);
  }
}
