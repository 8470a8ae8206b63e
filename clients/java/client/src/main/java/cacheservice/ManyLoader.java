package cacheservice;

import java.util.List;
import java.util.Map;

/** Queries the database for several keys. It leaves out those whose rows do not exist. */
@FunctionalInterface
public interface ManyLoader<T, E extends Exception> {
  /** Gets the keys as the caller has named them. */
  Map<String, T> load(List<String> keys) throws E;
}
