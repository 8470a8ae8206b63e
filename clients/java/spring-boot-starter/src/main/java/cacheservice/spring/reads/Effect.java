package cacheservice.spring.reads;

/** What a statement does to its transaction, besides reading. */
sealed interface Effect {
  /** Changes rows of a table, whose name is in lowercase and without its schema. */
  record Write(String table) implements Effect {
    static final Write ANY_TABLE = new Write("*");
  }

  /** Sets the isolation of the session, or else perhaps only that of one transaction. */
  record SetIsolation(Isolation level, boolean isForSession) implements Effect {}

  /** The effects without details. */
  enum Control implements Effect {
    BEGIN,
    COMMIT,
    ROLLBACK,
    ROLLBACK_TO_SAVEPOINT,
    /** Changes a setting whose name is a parameter. */
    SET_BY_PARAMETER,
    /** Has a hint such as NOLOCK, or takes over a snapshot of unknown age. */
    READ_UNCOMMITTED
  }
}
