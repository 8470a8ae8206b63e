#!/usr/bin/env bash
# Two of the JDK's value types that Kryo changes without an error.
#
# One would guess that a type for which Kryo has a serializer comes back equal. Kryo 5.7.1 ships a
# TimestampSerializer, but uses that of Date unless told otherwise, which keeps only milliseconds. Its serializer
# for Locale writes language, country and variant, so Traditional and Simplified Chinese become the same locale.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat > pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>kryo</artifactId><version>0</version>
  <dependencies>
    <dependency><groupId>com.esotericsoftware</groupId><artifactId>kryo</artifactId><version>5.7.1</version></dependency>
  </dependencies>
</project>
XML
mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies

cat > Values.java <<'JAVA'
import com.esotericsoftware.kryo.Kryo;
import com.esotericsoftware.kryo.io.Input;
import com.esotericsoftware.kryo.io.Output;
import java.sql.Timestamp;
import java.util.List;
import java.util.Locale;

public class Values {
  public static void main(String[] args) {
    for (Object value : List.of(Timestamp.valueOf("2026-01-02 03:04:05.123456"), Locale.forLanguageTag("zh-Hant"))) {
      var kryo = new Kryo();
      kryo.register(value.getClass());
      var output = new Output(256);
      kryo.writeObject(output, value);
      Object copy = kryo.readObject(new Input(output.toBytes()), value.getClass());
      System.out.println(value + " comes back as " + copy);
      if (value.equals(copy)) System.exit(1);
    }
  }
}
JAVA
java -cp 'target/dependency/*' Values.java
