package cacheservice;

import static org.junit.jupiter.api.Assertions.*;

import cacheservice.v1.Topology;
import com.google.gson.JsonObject;
import com.google.protobuf.ByteString;
import com.google.protobuf.util.JsonFormat;
import java.math.BigInteger;
import java.sql.SQLException;
import java.util.Date;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Locale;
import java.util.zip.DataFormatException;
import org.junit.jupiter.api.Test;

class VectorsTest {
  static Object valueOf(JsonObject typed) {
    var type = typed.keySet().iterator().next();
    var text = typed.get(type).getAsString();
    return switch (type) {
      case "float" -> Double.valueOf(text.replace("inf", "Infinity").replace("nan", "NaN"));
      case "int" -> new BigInteger(text);
      case "bool" -> Boolean.valueOf(text);
      case "bytes" -> HexFormat.of().parseHex(text);
      case "NoneType" -> null;
      default -> text;
    };
  }

  @Test void keysAndTagsInALocaleWithOtherDigits() throws Exception {
    var usual = Locale.getDefault();
    Locale.setDefault(Locale.forLanguageTag("ar-EG"));
    try {
      for (var each : Fixtures.vectors("keys.json", "keys")) {
        var template = KeyTemplate.parse(each.get("template").getAsString());
        var values = Fixtures.objects(each, "values").stream().map(VectorsTest::valueOf).toArray();
        assertEquals(each.get("key").getAsString(), template.key(values));
        assertEquals(each.get("tag").getAsString(), template.tag(values));
      }
    } finally {
      Locale.setDefault(usual);
    }
  }

  @Test void aLoadLeavesAKeyToTheMoreSpecificTemplate() throws Exception {
    var text = EntryOptions.of(ValueCodec.text());
    try (var cache = Fixtures.client()) {
      for (var each : Fixtures.vectors("keys.json", "rivals")) {
        KeyTemplate.of(each.get("other").getAsString());
        var values = each.getAsJsonArray("values").asList().stream().map(value -> value.getAsString()).toArray();
        String key = KeyTemplate.of(each.get("template").getAsString()).key(values), others = each.get("key").getAsString();
        boolean isTaken = each.get("is_taken").getAsBoolean();
        assertEquals(others, key);
        cache.set(others, "other", text);
        assertEquals(isTaken ? "own" : "other", cache.getOrLoad(key, text, () -> "own"), key);
        assertEquals("other", cache.get(others, text.codec()));
        for (var derived : new String[] {others, key + ":v2", "eu/" + key, key + "s"}) {
          cache.set(derived, "other", text);
          assertEquals(isTaken && !derived.equals(key + "s") ? "own" : "other", cache.getOrLoad(derived, text, () -> "own"), derived);
        }
        assertTrue(cache.delete(key));
        assertEquals("own", cache.getOrLoad(key, text, () -> "own"));
        assertEquals(!isTaken, cache.delete(key), key);
      }
    }
  }

  @Test void whatHasNoStableSpellingSharesNoKey() {
    assertEquals("a:%ED%A0%80", KeyTemplate.of("a:{x}").key("\ud800"));
    assertThrows(IllegalArgumentException.class, () -> KeyTemplate.of("a:{x}").key(new Date()));
    assertThrows(CacheServiceException.InvalidArgument.class, () -> Nodes.checked("a:\ud800"));
  }

  @Test void ring() throws Exception {
    for (var each : Fixtures.vectors("ring.json", "positions")) {
      long position = new PrimaryRouter.Ring(Topology.getDefaultInstance()).position(each.get("key").getAsString());
      assertEquals(each.get("position").getAsString(), Long.toUnsignedString(position));
    }
    for (var each : Fixtures.vectors("ring.json", "rings")) {
      var topology = Topology.newBuilder();
      JsonFormat.parser().merge(each.get("topology").toString(), topology);
      var ring = new PrimaryRouter.Ring(topology.build());
      each.getAsJsonObject("owners").asMap().forEach((key, owners) ->
          assertEquals(owners.getAsJsonArray().get(0).getAsString(), ring.clockwise(key).findFirst().orElseThrow(), key));
    }
  }

  @Test void errors() throws Exception {
    for (var list : List.of("sqlstates", "mysql")) {
      for (var each : Fixtures.vectors("errors.json", list)) {
        int number = each.has("number") ? each.get("number").getAsInt() : 0;
        var kind = SqlStates.kindOf(new SQLException("", each.get("state").getAsString(), number));
        assertEquals("ERROR_KIND_" + each.get("kind").getAsString(), kind == null ? "ERROR_KIND_UNKNOWN" : kind.name(), each.toString());
      }
    }
  }

  @Test void origins() throws Exception {
    for (var story : Fixtures.vectors("origin.json", "stories")) {
      var share = new Origins.Share();
      share.configure(story.get("max_concurrent_loads").getAsInt(), story.get("loading_clients").getAsInt());
      var permits = new HashMap<Integer, Object>();
      for (var step : Fixtures.objects(story, "steps")) {
        double now = step.get("at").getAsDouble();
        int admitted = 0;
        for (int load = step.get("first").getAsInt(); load <= step.get("last").getAsInt(); load++) {
          if (!step.get("do").getAsString().equals("begin")) share.free(permits.remove(load), now);
          else if (permits.compute(load, (_, _) -> share.begin(now)) != null) admitted++;
        }
        assertEquals(step.get("admitted").getAsInt(), admitted, story.get("name") + " " + step);
        assertEquals(step.get("limit").isJsonNull() ? Double.POSITIVE_INFINITY : step.get("limit").getAsDouble(), share.limit, 1e-6);
      }
    }
  }

  @Test void values() throws Exception {
    for (var each : Fixtures.vectors("values.json", "compression")) {
      var plain = HexFormat.of().parseHex(each.get("plain").getAsString());
      assertArrayEquals(plain, Values.unwrap(ByteString.fromHex(each.get("stored").getAsString())));
      assertArrayEquals(plain, Values.unwrap(Values.wrap(plain, 64)));
    }
    for (var each : Fixtures.vectors("values.json", "undecodable")) {
      assertThrows(DataFormatException.class, () -> Values.unwrap(ByteString.fromHex(each.get("stored").getAsString())));
    }
  }
}
