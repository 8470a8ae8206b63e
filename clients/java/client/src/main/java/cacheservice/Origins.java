package cacheservice;

import cacheservice.v1.OriginSettings;
import cacheservice.v1.Topology;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.Map;

/** The limits on loads in the topology, and a client's share of them while no node responds. */
final class Origins {
  static final String AT_LIMIT =
      "too many other values are being loaded from its origin (max_concurrent_loads)";

  private final Map<String, Share> shares = new HashMap<>();

  static OriginSettings of(Topology topology, String key) {
    var origins = topology.getOriginsList();
    var namespace = StoredClient.namespaceOf(key);
    for (var origin : origins) {
      if (origin.getNamespacesList().contains(namespace)) {
        return origin;
      }
    }
    return origins.isEmpty() ? OriginSettings.getDefaultInstance() : origins.getFirst();
  }

  /**
   * Gives the key's load a permit, and returns what frees it. Returns null if the load is queued.
   */
  synchronized Runnable admit(Topology topology, String key) {
    var origin = of(topology, key);
    var share = shares.computeIfAbsent(origin.getName(), _ -> new Share());
    share.configure(origin.getMaxConcurrentLoads(), topology.getLoadingClients());
    var permit = share.begin(now());
    return permit == null ? null : () -> free(share, permit);
  }

  private synchronized void free(Share share, Object permit) {
    share.free(permit, now());
  }

  private static double now() {
    return System.nanoTime() / 1e9;
  }

  /**
   * The permits of one origin, by "Permits in an outage" in the client protocol. Times are seconds.
   */
  static final class Share {
    private static final double OVERDUE_AFTER = 10;
    private static final double MAX_REST = 10;

    /** The loading time that a share below one can save up. */
    private static final double BURST = 0.5;

    /** Below 1, it is one permit for that part of the time. */
    double limit;

    /** When each load began, the oldest first. */
    private final LinkedHashMap<Object, Double> permits = new LinkedHashMap<>();

    private double restsUntil = Double.NEGATIVE_INFINITY;

    void configure(int maxLoads, int clients) {
      double exact = (double) maxLoads / Math.max(1, clients);
      limit = maxLoads == 0 ? Double.POSITIVE_INFINITY : exact > 1 ? Math.floor(exact) : exact;
    }

    /** Returns a permit, or null. */
    Object begin(double now) {
      while (!permits.isEmpty() && now - permits.firstEntry().getValue() >= OVERDUE_AFTER) {
        free(permits.firstEntry().getKey(), now);
      }
      if (permits.size() >= limit || now < restsUntil) {
        return null;
      }
      var permit = new Object();
      permits.put(permit, now);
      return permit;
    }

    void free(Object permit, double now) {
      var began = permits.remove(permit);
      if (began == null || limit >= 1) {
        return;
      }
      double took = Math.min(now - began, OVERDUE_AFTER);
      double paid = Math.max(restsUntil - began, -BURST / limit);
      restsUntil = began + Math.min(paid + took / limit, took + MAX_REST);
    }
  }
}
