package cacheservice;

import static cacheservice.v1.ErrorKind.*;

import cacheservice.v1.ErrorKind;
import java.sql.SQLException;
import java.util.Set;

/** What the codes of databases mean. All clients have these tables: see clients/conformance/vectors/errors.json. */
final class SqlStates {
  /** Lost connections, rollbacks, exhausted resources, cancellations, failures of I/O, and timeouts. */
  private static final String OUTAGE_STATES = "(08|40|53|57|58)...|25P03|25P04|55P03";
  /** Missing privileges, missing rows, and what a procedure raises. */
  private static final Set<String> ANSWER_STATES = Set.of("42501", "02000", "P0001", "P0002", "45000");
  /** These two have the same errors in MySQL, MariaDB and ProxySQL, which give them one of {@link #MYSQL_STATES}. */
  private static final Set<Integer> OUTAGE_NUMBERS = Set.of(
      1021, 1037, 1038, 1040, 1041, 1047, 1053, 1135, 1203, 1205, 1213, 1226, 1317, 1927, 1969,
      2002, 2003, 2005, 2006, 2013, 2055, 3024, 3032, 3572, 4031, 9001);
  private static final Set<Integer> ANSWER_NUMBERS = Set.of(1044, 1142, 1143, 1227, 1329, 1370, 1643, 1644);
  /** With other states, the number may be another database's. */
  private static final Set<String> MYSQL_STATES = Set.of("HY000", "HY001", "42000", "70100");

  private SqlStates() {}

  /** Returns null unless the error is of JDBC or R2DBC, and its code says something. */
  static ErrorKind kindOf(Throwable error) {
    if (error instanceof SQLException sql) return kindOf(sql.getSQLState(), sql.getErrorCode());
    var r2dbc = ErrorKinds.classesOf(error).filter(type -> type.getName().equals("io.r2dbc.spi.R2dbcException")).findAny();
    if (r2dbc.isEmpty()) return null;
    try {
      var type = r2dbc.get();
      return kindOf((String) type.getMethod("getSqlState").invoke(error), (int) type.getMethod("getErrorCode").invoke(error));
    } catch (ReflectiveOperationException failure) {
      throw new IllegalStateException(failure);
    }
  }

  /** Returns null for a state that is a driver's own, such as HY000, and may stand for anything. */
  private static ErrorKind kindOf(String state, int vendorNumber) {
    if (state == null) return null;
    int number = MYSQL_STATES.contains(state) ? vendorNumber : 0;
    if (state.matches(OUTAGE_STATES) || OUTAGE_NUMBERS.contains(number)) return ERROR_KIND_OUTAGE;
    if (ANSWER_STATES.contains(state) || ANSWER_NUMBERS.contains(number)) return ERROR_KIND_ANSWER;
    return number > 0 || state.matches("[0-5FPX]....") ? ERROR_KIND_OTHER : null;
  }
}
