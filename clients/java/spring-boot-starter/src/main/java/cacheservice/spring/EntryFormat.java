package cacheservice.spring;

import cacheservice.ValueCodec;
import org.springframework.core.ResolvableType;

/** How one cache turns its values into entries. */
interface EntryFormat {
  /** Marks the entry of putIfAbsent with a byte after the value, which readers ignore. */
  ValueCodec<Object> codecOfAdded(Object value);

  /** An entry of another type than the expected one is undecodable. */
  ValueCodec<Object> codec(ResolvableType expected);

  /** Whether an entry can only be decoded by a type that the caller declares. */
  default boolean needsType() {
    return false;
  }
}
