<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>cacheservice</groupId>
  <artifactId>ignite-benchmark</artifactId>
  <version>0</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.ignite</groupId>
      <artifactId>ignite-indexing</artifactId>
      <version>2.17.0</version>
    </dependency>
  </dependencies>
</project>
