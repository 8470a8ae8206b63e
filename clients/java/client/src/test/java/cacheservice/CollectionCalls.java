package cacheservice;

import static cacheservice.ConformanceAdapter.CODEC;

import cacheservice.ConformanceAdapter.Request;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.stream.Collectors;

/** The ops of the conformance suite on collections, such as {@code hash.get}. */
record CollectionCalls(
    CacheClient client, Request request, ValueLoader<JsonElement, Exception> loader) {
  Object run(String kind, String method) throws Exception {
    var key = request.text("key");
    return switch (kind) {
      case "hash" -> onHash(withOptions(client.hash(key, CODEC)), method);
      case "list" -> onList(withOptions(client.list(key, CODEC)), method);
      case "unsorted_set" -> onSet(withOptions(client.unsortedSet(key)), method);
      default -> onSortedSet(withOptions(client.sortedSet(key)), method);
    };
  }

  private <H extends CacheCollection<H, ?>> H withOptions(H plain) {
    H handle = plain.ttl(request.time("ttl_ms")).tags(array("tags"));
    handle = request.is("renew") ? handle.renew() : handle;
    handle = request.is("if_present") ? handle.ifPresent() : handle;
    handle = request.has("if_version") ? handle.ifVersion(request.version()) : handle;
    return request.has("idempotency_key")
        ? handle.idempotencyKey(request.text("idempotency_key"))
        : handle;
  }

  private Object onHash(Hash<JsonElement> hash, String method) throws Exception {
    return switch (method) {
      case "set" ->
          written(
              (request.is("if_absent") ? hash.ifAbsent() : hash)
                  .fieldTtl(request.time("field_ttl_ms"))
                  .set(request.get("fields").getAsJsonObject().asMap()));
      case "incr" -> {
        var result =
            hash.incr(request.text("name"), request.number("delta"), request.number("initial"));
        yield written(result.write(), "value", result.value().toString());
      }
      case "remove" -> written(hash.remove(array("names")));
      case "get" -> hash.get(request.text("name"));
      case "get_many" -> hash.getMany(request.texts("names"));
      case "all" -> hash.all();
      case "get_or_load" -> hash.getOrLoad(() -> loader.load().getAsJsonObject().asMap());
      case "iterate" ->
          hash.stream().map(field -> List.of(field.getKey(), field.getValue())).toList();
      default -> hash.size();
    };
  }

  private Object onList(ValueList<JsonElement> plain, String method) throws Exception {
    var list = (request.is("at_front") ? plain.atFront() : plain).keepNewest(number("keep_newest"));
    ValueLoader<List<JsonElement>, Exception> elements =
        () -> loader.load().getAsJsonArray().asList();
    return switch (method) {
      case "push" -> written(list.pushAll(request.get("elements").getAsJsonArray().asList()));
      case "pop" -> {
        var popped =
            list.pop(request.has("count") ? number("count") : 1, request.time("timeout_ms"));
        yield written(popped.write(), "elements", popped.elements());
      }
      case "range" ->
          request.has("count")
              ? list.range(number("first"), number("count"))
              : list.range(number("first"));
      case "get_or_load" ->
          request.has("count")
              ? list.getOrLoad(number("first"), number("count"), elements)
              : list.getOrLoad(elements);
      case "iterate" -> list.stream().toList();
      default -> list.size();
    };
  }

  private Object onSet(UnsortedSet set, String method) throws Exception {
    return switch (method) {
      case "add" -> written(set.add(array("members")));
      case "remove" -> written(set.remove(array("members")));
      case "contains" -> set.contains(request.text("member"));
      case "contains_many" -> set.containsMany(request.texts("members"));
      case "members" -> set.members();
      case "random" -> set.random(number("count"));
      case "union" -> set.union(array("keys"));
      case "intersection" -> set.intersection(array("keys"));
      case "get_or_load" ->
          set.getOrLoad(() ->
              loader.load().getAsJsonArray().asList().stream()
                  .map(JsonElement::getAsString)
                  .toList());
      case "iterate" -> set.stream().toList();
      default -> set.size();
    };
  }

  private Object onSortedSet(SortedSet plain, String method) throws Exception {
    var set =
        (request.is("highest_first") ? plain.highestFirst() : plain.lowestFirst())
            .keepHighest(number("keep_highest"))
            .keepLowest(number("keep_lowest"));
    double low = request.has("low") ? request.get("low").getAsDouble() : Double.NEGATIVE_INFINITY;
    double high =
        request.has("high") ? request.get("high").getAsDouble() : Double.POSITIVE_INFINITY;
    int first = number("first");
    int count = number("count");
    return switch (method) {
      case "add" ->
          written(
              (request.has("only_if")
                      ? set.onlyIf(
                          SortedSet.OnlyIf.valueOf(
                              request.text("only_if").toUpperCase(Locale.ROOT)))
                      : set)
                  .add(scores(request.get("scores"))));
      case "incr" -> {
        var result = set.incr(request.text("member"), request.get("delta").getAsDouble());
        yield written(result.write(), "value", result.value());
      }
      case "remove" -> written(set.remove(array("members")));
      case "remove_ranks" -> written(set.removeRanks(first, count));
      case "remove_scores" -> written(set.removeScores(low, high));
      case "range" -> pairs(request.has("count") ? set.range(first, count) : set.range(first));
      case "range_by_score" ->
          pairs(
              request.has("count")
                  ? set.rangeByScore(low, high, number("offset"), count)
                  : set.rangeByScore(low, high));
      case "entries" ->
          set.entries(request.text("prefix"), CODEC, first, count).stream()
              .map(each -> Arrays.asList(each.member(), each.value()))
              .toList();
      case "scores" -> set.scores(array("members"));
      case "rank" -> set.rank(request.text("member")).stream().boxed().findAny().orElse(null);
      case "count" -> set.count(low, high);
      case "get_or_load" ->
          pairs(
              request.has("count")
                  ? set.getOrLoad(first, count, () -> scores(loader.load()))
                  : set.getOrLoad(() -> scores(loader.load())));
      case "iterate" -> pairs(set.stream().toList());
      default -> set.size();
    };
  }

  private int number(String name) {
    return (int) request.number(name);
  }

  private String[] array(String name) {
    return request.texts(name).toArray(String[]::new);
  }

  private static Map<String, Double> scores(JsonElement object) {
    return object.getAsJsonObject().entrySet().stream()
        .collect(Collectors.toMap(Map.Entry::getKey, each -> each.getValue().getAsDouble()));
  }

  private static List<?> pairs(List<SortedSet.Scored> members) {
    return members.stream().map(each -> List.of(each.member(), each.score())).toList();
  }

  private static JsonObject written(CollectionWrite write) {
    var fields = ConformanceAdapter.JSON.toJsonTree(write).getAsJsonObject();
    fields.addProperty("version", Long.toUnsignedString(write.version()));
    return fields;
  }

  private static JsonObject written(CollectionWrite write, String name, Object value) {
    var fields = written(write);
    fields.add(name, ConformanceAdapter.JSON.toJsonTree(value));
    return fields;
  }
}
