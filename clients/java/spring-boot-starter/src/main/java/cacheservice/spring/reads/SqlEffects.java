package cacheservice.spring.reads;

import static java.nio.charset.StandardCharsets.UTF_8;

import cacheservice.spring.reads.Effect.Control;
import cacheservice.spring.reads.Effect.Write;
import cacheservice.spring.reads.SqlLexer.Dialect;
import cacheservice.spring.reads.SqlLexer.Token;
import com.google.common.cache.Cache;
import com.google.common.cache.CacheBuilder;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.ArrayList;
import java.util.Collection;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Locale;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.springframework.core.io.ClassPathResource;

/** Tells the effects of the texts that an application executes, and remembers the recent ones. */
final class SqlEffects {
  static final List<Effect> UNKNOWN = List.of(Write.ANY_TABLE);
  private static final int MAX_CHARS = 1 << 18;
  private static final int MAX_REMEMBERED_BYTES = 4 << 20;
  private static final int OVERHEAD_BYTES = 200;

  private record Text(String sql, Set<Dialect> dialects) {}

  private final Set<String> readOnlyFunctions;
  private final Cache<Text, List<Effect>> remembered =
      CacheBuilder.newBuilder()
          .maximumWeight(MAX_REMEMBERED_BYTES)
          .<Text, List<Effect>>weigher(
              (text, effects) -> 2 * text.sql().length() + OVERHEAD_BYTES * (1 + effects.size()))
          .build();

  SqlEffects(Collection<String> moreFunctions) {
    readOnlyFunctions =
        Stream.concat(knownFunctions(), moreFunctions.stream())
            .map(name -> name.strip().toLowerCase(Locale.ROOT))
            .collect(Collectors.toUnmodifiableSet());
  }

  /** Returns none for a plain query. The database has one of the dialects. */
  List<Effect> of(String sql, Set<Dialect> dialects) {
    if (sql == null || sql.length() > MAX_CHARS) {
      return UNKNOWN;
    }
    var text = new Text(sql, dialects);
    var effects = remembered.getIfPresent(text);
    if (effects == null) {
      effects = classify(text);
      remembered.put(text, effects);
    }
    return effects;
  }

  /** If the ways to read a text disagree, it has the harmful effects of all. */
  private List<Effect> classify(Text text) {
    var readings = new LinkedHashSet<List<Effect>>();
    for (var dialect : text.dialects()) {
      SqlLexer.tokens(text.sql(), dialect, false).map(this::ofScript).ifPresent(readings::add);
      if (text.sql().indexOf('\\') >= 0) {
        SqlLexer.tokens(text.sql(), dialect, true).map(this::ofScript).ifPresent(readings::add);
      }
    }
    if (readings.size() == 1) {
      return readings.getFirst();
    }
    var all = readings.stream().flatMap(List::stream).map(SqlEffects::withoutEnd);
    return Stream.concat(all, UNKNOWN.stream()).toList();
  }

  private List<Effect> ofScript(List<Token> tokens) {
    var effects = new ArrayList<Effect>();
    int statements = 0;
    for (int start = 0, end = 0; end <= tokens.size(); end++) {
      if (end < tokens.size() && !tokens.get(end).is(";")) {
        continue;
      }
      if (start < end) {
        effects.addAll(new SqlStatement(tokens.subList(start, end), readOnlyFunctions).effects());
        statements++;
      }
      start = end + 1;
    }
    return statements > 1
        ? effects.stream().map(SqlEffects::withoutEnd).toList()
        : List.copyOf(effects);
  }

  /** The end of a transaction within a script may be in a branch that is not taken. */
  private static Effect withoutEnd(Effect effect) {
    return effect == Control.COMMIT || effect == Control.ROLLBACK
        ? Control.ROLLBACK_TO_SAVEPOINT
        : effect;
  }

  private static Stream<String> knownFunctions() {
    try {
      return new ClassPathResource("read-only-functions.txt", SqlEffects.class)
          .getContentAsString(UTF_8)
          .lines()
          .filter(line -> !line.isBlank() && !line.startsWith("#"))
          .flatMap(line -> Stream.of(line.split(" ")));
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }
}
