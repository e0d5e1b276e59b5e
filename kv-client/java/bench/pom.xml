<?xml version="1.0" encoding="UTF-8"?>
<!-- What the benchmark needs beside the library. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>kv</groupId>
  <artifactId>kv-client-bench</artifactId>
  <version>0.1.2</version>
  <packaging>pom</packaging>

  <dependencies>
    <!-- The client of etcd that ours is measured beside. -->
    <dependency>
      <groupId>io.etcd</groupId>
      <artifactId>jetcd-core</artifactId>
      <version>0.8.7</version>
    </dependency>
    <!-- Keeps jetcd from warning that it has nowhere to log. -->
    <dependency>
      <groupId>org.slf4j</groupId>
      <artifactId>slf4j-nop</artifactId>
      <version>2.0.20</version>
    </dependency>
  </dependencies>
</project>
