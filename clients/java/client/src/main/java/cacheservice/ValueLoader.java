package cacheservice;

/** Queries the database. It returns null if the row does not exist. */
@FunctionalInterface
public interface ValueLoader<T, E extends Exception> {
  T load() throws E;
}
