package cacheservice;

import java.util.Locale;
import java.util.concurrent.atomic.LongAdder;

/** Why a call ran without the cache, or its result was not stored. */
public enum Uncached {
  /** The result may contain uncommitted changes, and no commit could store it. */
  TRANSACTION(
      "call the cached method before the transaction writes or after its last write, and not at"
          + " READ UNCOMMITTED; list SQL functions that only read in"
          + " cacheservice.jdbc.read-only-functions"),
  /** Its transaction or session had begun to read before the key last changed. */
  OLD_READS(
      "call the cached method before other queries, use READ COMMITTED, or keep sessions short"),
  /** The client has tenants, and the call had none. */
  NO_TENANT("set the tenant before the call, or declare the keys as shared"),
  /** Its key also matches another template. */
  OTHER_TEMPLATE("begin each key template with a literal text of its own"),
  /** The result may depend on something that the key does not name. */
  CLOSURE(
      "send each header of the policy's `vary`, keep requests small, and give the server the proto"
          + " files that its callers have"),
  /** The result cannot be encoded, is too large, or was refused by a node. */
  UNSTORABLE("return values that can be encoded, within the nodes' max_value_bytes and quota"),
  /** The lease was void or unknown when the result arrived. */
  LOST_LEASE("change the keys less often, and never from their own loaders"),
  /** A write deleted the key instead of storing its value. */
  SET_BECAME_DELETION(
      "keep values within the nodes' max_value_bytes, and give a @CachePut a key that does not use"
          + " its result"),
  /** The application has asked for that, as with a condition. It is never logged. */
  DECLINED("");

  final String remedy;

  Uncached(String remedy) {
    this.remedy = remedy;
  }

  /** Returns the name in metrics and statistics, such as {@code no_tenant}. */
  public String label() {
    return name().toLowerCase(Locale.ROOT);
  }

  /** The calls of one client with one namespace and reason. */
  public static final class Count {
    final LongAdder calls = new LongAdder();
    private final String namespace;
    private final Uncached reason;

    Count(String namespace, Uncached reason) {
      this.namespace = namespace;
      this.reason = reason;
    }

    /** Returns {@code *} for the namespaces after the first 1,000. */
    public String namespace() {
      return namespace;
    }

    /** Returns why the calls left nothing in the cache. */
    public Uncached reason() {
      return reason;
    }

    /** Returns their number so far. */
    public long calls() {
      return calls.sum();
    }
  }
}
