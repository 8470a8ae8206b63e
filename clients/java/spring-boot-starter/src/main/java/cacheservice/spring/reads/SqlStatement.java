package cacheservice.spring.reads;

import cacheservice.spring.reads.Effect.Control;
import cacheservice.spring.reads.Effect.SetIsolation;
import cacheservice.spring.reads.Effect.Write;
import cacheservice.spring.reads.SqlLexer.Token;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.function.IntPredicate;
import java.util.stream.Collectors;
import java.util.stream.IntStream;

/** Finds the effects of one statement. Anything but a query with known functions may write. */
final class SqlStatement {
  private static final Set<String> WRITING_WORDS = Set.of("insert", "update", "delete", "merge");
  private static final Set<String> ANALYZE = Set.of("analyze", "analyse");
  private static final Set<String> DIRTY_HINTS = Set.of("nolock", "readuncommitted");
  private static final Set<String> QUERY_STARTS = Set.of("select", "with", "values", "(");
  private static final Set<String> BEGIN_OPTIONS =
      Set.of("", "transaction", "tran", "work", "isolation", "read", "deferred", "immediate");
  private static final Set<String> MODIFIERS =
      Set.of("into", "from", "only", "ignore", "low_priority", "high_priority", "delayed", "quick");
  private static final Set<String> ISOLATION_SETTINGS =
      Set.of(
          "isolation",
          "isolation_level",
          "transaction_isolation",
          "tx_isolation",
          "default_transaction_isolation",
          "read_uncommitted");
  private static final int MAX_NAME_CHARS = 128;

  private final List<Token> tokens;
  private final Set<String> readOnlyFunctions;

  /** The functions' names are in lowercase. They include the keywords that precede parentheses. */
  SqlStatement(List<Token> tokens, Set<String> readOnlyFunctions) {
    this.tokens = tokens;
    this.readOnlyFunctions = readOnlyFunctions;
  }

  static boolean namesIsolation(String setting) {
    return ISOLATION_SETTINGS.stream().anyMatch(setting::equalsIgnoreCase);
  }

  List<Effect> effects() {
    var effects = new ArrayList<Effect>();
    if (setsIsolation()) {
      effects.add(new SetIsolation(statedLevel(), isForSession()));
    }
    if (any(i -> at(i).is("set_config") && at(i + 1).is("(") && at(i + 2).is("?"))) {
      effects.add(Control.SET_BY_PARAMETER);
    }
    if (any(this::isDirtyHint)) {
      effects.add(Control.READ_UNCOMMITTED);
    }
    if (mainEffect() instanceof Effect effect) {
      effects.add(effect);
    }
    return effects;
  }

  /** Returns null for a statement that changes no row. */
  private Effect mainEffect() {
    return switch (at(0).code()) {
      case "select", "with", "values", "table", "(", "show", "describe" ->
          any(i -> isWritingWord(i) || at(i).is("into") || isUnknownCall(i))
              ? Write.ANY_TABLE
              : null;
      case "explain" -> any(i -> ANALYZE.contains(at(i).text())) ? Write.ANY_TABLE : null;
      case "set" ->
          any(this::isUnknownCall) ? Write.ANY_TABLE : has("autocommit") ? Control.BEGIN : null;
      case "insert", "replace", "update", "delete", "merge" -> write();
      case "begin", "start" ->
          BEGIN_OPTIONS.contains(at(1).code()) ? Control.BEGIN : Write.ANY_TABLE;
      case "commit" -> has("prepared") ? Write.ANY_TABLE : Control.COMMIT;
      // SQL Server names a savepoint without TO.
      case "rollback" -> tokens.size() > 2 ? Control.ROLLBACK_TO_SAVEPOINT : Control.ROLLBACK;
      case "savepoint", "release" -> null;
      default -> Write.ANY_TABLE;
    };
  }

  private Write write() {
    int name = 1;
    while (MODIFIERS.contains(at(name).code())) {
      name++;
    }
    while (at(name + 1).is(".")) {
      name += 2;
    }
    int table = name;
    boolean isClear =
        at(table).isName()
            && at(table).text().length() <= MAX_NAME_CHARS
            && hasOneTarget(table)
            && !any(i -> i > table && (isUnknownCall(i) || at(i - 1).is("(") && isWritingWord(i)));
    return isClear ? new Write(at(table).text()) : Write.ANY_TABLE;
  }

  /** MySQL and SQL Server update and delete through joins, in which the name may be an alias. */
  private boolean hasOneTarget(int table) {
    int next = table + (at(table + 1).is("as") ? 2 : 1);
    return switch (at(0).code()) {
      case "update" -> (at(next).is("set") || at(next + 1).is("set")) && !hasOwnFrom(next);
      case "delete" ->
          at(1).is("from")
              && (next + 1 >= tokens.size() || at(next).is("where") || at(next + 1).is("where"));
      default -> at(table - 1).is("into") || at(table - 1).is(".");
    };
  }

  private boolean hasOwnFrom(int start) {
    for (int i = start; i < tokens.size(); i = at(i).is("(") ? partner(i, 1) + 1 : i + 1) {
      if (at(i).is("from")) {
        return true;
      }
    }
    return false;
  }

  /** FOR UPDATE and FOR NO KEY UPDATE only lock, and a word after a dot is a column. */
  private boolean isWritingWord(int i) {
    return WRITING_WORDS.contains(at(i).code())
        && !(at(i - 1).is("for") || at(i - 1).is("key") || at(i - 1).is("."));
  }

  private boolean isUnknownCall(int i) {
    if (!at(i).isName() || !at(i + 1).is("(") || isAliasOrType(i) || namesColumnsOfCte(i)) {
      return false;
    }
    boolean isQualified = at(i - 1).is(".") && !at(i - 2).is("pg_catalog");
    return !readOnlyFunctions.contains((isQualified ? at(i - 2).text() + "." : "") + at(i).text());
  }

  private boolean isAliasOrType(int i) {
    boolean followsOrdinality = at(i - 1).is("ordinality") && at(i - 2).is("with");
    if (at(i - 1).is("as") || at(i - 1).is(":") && at(i - 2).is(":") || followsOrdinality) {
      return true;
    }
    // An expression follows the parentheses of DISTINCT ON, TOP and OPERATOR.
    return at(i - 1).is(")")
        && !Set.of("on", "top", "operator").contains(at(partner(i - 1, -1) - 1).code());
  }

  private boolean namesColumnsOfCte(int i) {
    int end = i + 2;
    while (at(end).isName() && at(end + 1).is(",")) {
      end += 2;
    }
    if (!at(end + 1).is(")") || !at(end + 2).is("as")) {
      return false;
    }
    int body = end + 3;
    while (at(body).is("not") || at(body).is("materialized")) {
      body++;
    }
    return at(body).is("(") && QUERY_STARTS.contains(at(body + 1).code());
  }

  private boolean isDirtyHint(int i) {
    return DIRTY_HINTS.contains(at(i).code())
        || at(i).is("with") && at(i + 1).is("ur") && i + 2 == tokens.size()
        || i == 2 && at(0).is("set") && at(1).is("transaction") && at(i).is("snapshot");
  }

  private boolean setsIsolation() {
    boolean isSetting =
        Set.of("set", "begin", "start", "pragma").contains(at(0).code())
            || at(0).is("alter") && at(1).is("session")
            || has("set_config");
    return isSetting && any(i -> ISOLATION_SETTINGS.contains(at(i).text()));
  }

  private boolean isForSession() {
    boolean namesTransaction = at(1).is("transaction") || at(1).is("local");
    return !namesTransaction && !at(0).is("begin") && !at(0).is("start");
  }

  /** A level that is not spelled out, such as a parameter, may be the worst. */
  private Isolation statedLevel() {
    var text = tokens.stream().map(Token::text).collect(Collectors.joining(" "));
    if (text.contains("uncommitted")) {
      return Isolation.UNCOMMITTED;
    }
    if (text.contains("repeatable") || text.contains("serializable") || has("snapshot")) {
      return Isolation.SNAPSHOT;
    }
    return text.contains("committed") || has("default") ? Isolation.LATEST : Isolation.UNCOMMITTED;
  }

  /** Returns the position of the matching parenthesis, or one outside of the statement. */
  private int partner(int start, int step) {
    int depth = 0;
    int i = start;
    for (; i >= 0 && i < tokens.size(); i += step) {
      depth += at(i).is("(") ? 1 : at(i).is(")") ? -1 : 0;
      if (depth == 0) {
        break;
      }
    }
    return i;
  }

  private boolean has(String code) {
    return any(i -> at(i).is(code));
  }

  private boolean any(IntPredicate holds) {
    return IntStream.range(0, tokens.size()).anyMatch(holds);
  }

  private Token at(int i) {
    return i >= 0 && i < tokens.size() ? tokens.get(i) : Token.NONE;
  }
}
