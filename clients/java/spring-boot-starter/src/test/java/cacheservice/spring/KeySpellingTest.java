package cacheservice.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatIllegalArgumentException;

import java.math.BigDecimal;
import java.sql.Timestamp;
import java.time.*;
import java.util.*;
import java.util.stream.Stream;
import kotlin.Pair;
import kotlin.Unit;
import org.junit.jupiter.api.Test;
import org.springframework.cache.interceptor.SimpleKey;
import org.springframework.data.domain.PageRequest;
import org.springframework.data.domain.Pageable;
import org.springframework.data.domain.Sort;

class KeySpellingTest {
  enum Plan { PRO { }, FREE }
  enum Tier { PRO }
  private record Query(String text, Integer limit) {}
  private record Search(String text, Integer limit) {}

  private static final UUID ID = UUID.fromString("550e8400-e29b-41d4-a716-446655440000");
  private final KeySpelling users = new KeySpelling("", "users");

  private static List<Object> arguments() {
    return List.of(
        1, -1, "1", "'1'", "01", 1.0, 1.0f, 0.0, -0.0, '1', new BigDecimal("1"), new BigDecimal("1.0"), true, "true", "",
        "''", "%", "%25", "\ud800", "\ud801", "?", "%ED%A0%80", ID, Plan.PRO, Plan.FREE, Tier.PRO, "PRO",
        SimpleKey.EMPTY, new SimpleKey((Object) null), new SimpleKey("None"), new SimpleKey(1), new SimpleKey("1"),
        new SimpleKey("a", "b, c"), new SimpleKey("a, b", "c"), new SimpleKey("a','b"), new SimpleKey("a", "b"),
        List.of(), List.of(""), List.of("a", "b"), List.of("b", "a"), List.of("a,b"), List.of(List.of("a"), "b"),
        Set.of("a", "b"), Map.of("a", "b"), Map.of("b", "a"), new int[] {1}, new byte[] {1}, Optional.empty(), Optional.of(1),
        new Date(0), new Date(1), new java.sql.Date(0), new Timestamp(0), Timestamp.from(Instant.ofEpochSecond(0, 1)),
        LocalDate.of(1926, 1, 2), LocalDate.of(2026, 1, 2), LocalTime.of(1, 2, 3), LocalTime.of(1, 2, 4), Instant.EPOCH,
        Duration.ZERO, ZoneId.of("Europe/Paris"), Locale.GERMANY, Locale.GERMAN,
        Locale.forLanguageTag("und-Latn"), Locale.forLanguageTag("und-Cyrl"),
        new Query("a", 1), new Query("a", null), new Search("a", 1), new Pair<>("a", 1), new Pair<>(1, "a"), Unit.INSTANCE,
        Pageable.unpaged(), Pageable.unpaged(Sort.by("a")),
        PageRequest.of(0, 5), PageRequest.of(1, 5), PageRequest.of(0, 5, Sort.by("a")), Sort.unsorted(), Sort.by("a"),
        Sort.by("a").descending(), Sort.by(Sort.Order.asc("a").ignoreCase()), Sort.by(Sort.Order.asc("a").nullsLast()),
        "x".repeat(5_000), "x".repeat(5_001));
  }

  @Test
  void differentArgumentsHaveDifferentKeys() {
    assertThat(arguments().stream().map(users::spell)).doesNotHaveDuplicates().allMatch(key -> key.length() <= 1_024);
  }

  @Test
  void noStringImitatesAnotherType() {
    for (Object argument : arguments()) {
      String key = users.spell(argument);
      if (!(argument instanceof String)) assertThat(users.spell(key.substring("users:".length()))).isNotEqualTo(key);
    }
  }

  @Test
  void neitherTheLocaleNorTheOrderOfASetMatters() {
    var keys = arguments().stream().map(users::spell).toList();
    Locale before = Locale.getDefault();
    Locale.setDefault(Locale.forLanguageTag("ar-EG-u-nu-arab"));
    try {
      assertThat(arguments().stream().map(users::spell)).isEqualTo(keys);
    } finally {
      Locale.setDefault(before);
    }
    assertThat(users.spell(new LinkedHashSet<>(List.of(1, 2)))).isEqualTo(users.spell(new LinkedHashSet<>(List.of(2, 1))));
  }

  @Test
  void aLoneIdIsSpelledAsInOtherLanguages() {
    assertThat(Stream.of(42, 42L, "ada@example.com", ID, "42", new SimpleKey(7, "de")).map(users::spell))
        .containsExactly("users:42", "users:42", "users:ada@example.com", "users:" + ID, "users:'42'", "users:SimpleKey(7,'de')");
  }

  @Test
  void aKotlinDataClassIsSpelledLikeARecord() {
    assertThat(users.spell(new Pair<>("Oslo", 1))).isEqualTo("users:Record('kotlin.Pair',first='Oslo',second=1)");
  }

  @Test
  void aTypeWithoutAStableSpellingIsAnError() {
    for (Object key : List.of(new Object(), List.of(new StringBuilder()), Clock.systemUTC(), new kotlin.text.Regex("a"))) {
      assertThatIllegalArgumentException().isThrownBy(() -> users.spell(key)).withMessageContaining("no stable spelling");
    }
  }

  @Test
  void namesAndPrefixesDoNotMix() {
    var starts =
        Stream.of("|a", "|a:b", "|a::b", "|a/b", "a|b", "a|b/c", "a/b|c", "|a%2Fb", "|{a}", "|@db1")
            .map(pair -> new KeySpelling(pair.split("\\|")[0], pair.split("\\|")[1]).start());
    assertThat(starts).doesNotHaveDuplicates().allMatch(start -> start.matches("[^:{@]+:")).contains("a/b:");
  }
}
