package cacheservice.spring.reads;

import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Optional;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Splits SQL into tokens, and leaves out its comments. */
final class SqlLexer {
  private static final Pattern DOLLAR_QUOTE = Pattern.compile("\\$(?:[\\p{L}_]\\w*+)?\\$");

  /** SQL Server's quotes. Other brackets belong to arrays, and may contain calls. */
  private static final Pattern BRACKETED_NAME = Pattern.compile("\\[[\\w ]++]");

  private static final Pattern EXECUTED_COMMENT = Pattern.compile("/\\*M?!\\d*+");

  /** Comments and quotes differ between these. */
  enum Dialect {
    STANDARD,
    MYSQL
  }

  enum Kind {
    WORD,
    QUOTED_NAME,
    LITERAL,
    SYMBOL
  }

  /** Its text is in lowercase, and has no quotes. */
  record Token(Kind kind, String text) {
    static final Token NONE = new Token(Kind.SYMBOL, "");

    /** Returns the text of a keyword or a symbol, which nothing in quotes is. */
    String code() {
      return kind == Kind.WORD || kind == Kind.SYMBOL ? text : "";
    }

    boolean is(String code) {
      return code().equals(code);
    }

    boolean isName() {
      return kind == Kind.WORD || kind == Kind.QUOTED_NAME;
    }
  }

  private final String sql;
  private final boolean isMysql;
  private final boolean hasEscapes;
  private final List<Token> tokens = new ArrayList<>();
  private int at;

  private SqlLexer(String sql, Dialect dialect, boolean hasEscapes) {
    this.sql = sql;
    this.isMysql = dialect == Dialect.MYSQL;
    this.hasEscapes = hasEscapes;
  }

  /**
   * Returns nothing if the text cannot be read in this way.
   *
   * @param hasEscapes whether a backslash escapes a quote, which a session's settings decide
   */
  static Optional<List<Token>> tokens(String sql, Dialect dialect, boolean hasEscapes) {
    var lexer = new SqlLexer(sql, dialect, hasEscapes);
    while (lexer.at < sql.length()) {
      if (!lexer.next()) {
        return Optional.empty();
      }
    }
    return Optional.of(lexer.tokens);
  }

  private boolean next() {
    char first = sql.charAt(at);
    if (Character.isWhitespace(first)) {
      at++;
      return true;
    }
    if (Character.isLetterOrDigit(first) || first == '_') {
      return word();
    }
    return switch (first) {
      case '\\' -> false;
      case '\'' -> quoted(Kind.LITERAL, hasEscapes);
      case '"' -> quoted(Kind.QUOTED_NAME, hasEscapes && isMysql);
      case '`' -> quoted(Kind.QUOTED_NAME, false);
      case '#' -> isMysql ? lineComment() : symbol();
      case '-' -> beginsLineComment() ? lineComment() : symbol();
      case '/' -> sql.startsWith("/*", at) ? blockComment() : symbol();
      case '$' -> match(DOLLAR_QUOTE) instanceof String tag && !isMysql ? dollars(tag) : symbol();
      case '[' ->
          match(BRACKETED_NAME) instanceof String name
              ? add(Kind.QUOTED_NAME, at + name.length(), 1)
              : symbol();
      default -> symbol();
    };
  }

  private boolean word() {
    int end = at;
    while (end < sql.length() && Character.isJavaIdentifierPart(sql.charAt(end))) {
      end++;
    }
    add(Kind.WORD, end, 0);
    if (isMysql || !sql.startsWith("'", at)) {
      return true;
    }
    return switch (tokens.getLast().text()) {
      case "e" -> quoted(Kind.LITERAL, true);
      case "q", "nq" -> false; // Oracle's, which choose their own delimiters.
      default -> true;
    };
  }

  private boolean quoted(Kind kind, boolean skipsEscaped) {
    char quote = sql.charAt(at);
    for (int end = at + 1; end < sql.length(); end++) {
      char each = sql.charAt(end);
      boolean isDoubled = each == quote && end + 1 < sql.length() && sql.charAt(end + 1) == quote;
      if (isDoubled || each == '\\' && skipsEscaped) {
        end++;
      } else if (each == quote) {
        return add(kind, end + 1, 1);
      }
    }
    return false;
  }

  private boolean dollars(String tag) {
    int end = sql.indexOf(tag, at + tag.length());
    return end >= 0 && add(Kind.LITERAL, end + tag.length(), tag.length());
  }

  private boolean beginsLineComment() {
    return sql.startsWith("--", at)
        && (!isMysql || at + 2 == sql.length() || Character.isWhitespace(sql.charAt(at + 2)));
  }

  private boolean lineComment() {
    while (at < sql.length() && sql.charAt(at) != '\n' && sql.charAt(at) != '\r') {
      at++;
    }
    return true;
  }

  private boolean blockComment() {
    if (isMysql && match(EXECUTED_COMMENT) instanceof String start) {
      at += start.length();
      return true;
    }
    int depth = 1;
    for (at += 2; depth > 0 && at < sql.length(); at++) {
      if (sql.startsWith("*/", at)) {
        depth--;
        at++;
      } else if (!isMysql && sql.startsWith("/*", at)) {
        depth++;
        at++;
      }
    }
    return depth == 0;
  }

  private boolean symbol() {
    return add(Kind.SYMBOL, at + 1, 0);
  }

  private String match(Pattern pattern) {
    Matcher matcher = pattern.matcher(sql).region(at, sql.length());
    return matcher.lookingAt() ? matcher.group() : null;
  }

  private boolean add(Kind kind, int end, int quoteLength) {
    var text = sql.substring(at + quoteLength, end - quoteLength);
    tokens.add(new Token(kind, text.toLowerCase(Locale.ROOT)));
    at = end;
    return true;
  }
}
