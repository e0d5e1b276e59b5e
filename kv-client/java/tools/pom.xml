<?xml version="1.0" encoding="UTF-8"?>
<!-- What scripts/clients/java formats, lints and tests with. Users get none of it. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>kv</groupId>
  <artifactId>kv-client-tools</artifactId>
  <version>0.1.2</version>
  <packaging>pom</packaging>

  <dependencies>
    <!-- The linter. -->
    <dependency>
      <groupId>com.google.errorprone</groupId>
      <artifactId>error_prone_core</artifactId>
      <version>2.54.0</version>
    </dependency>
    <!-- Checks what may be null. -->
    <dependency>
      <groupId>com.uber.nullaway</groupId>
      <artifactId>nullaway</artifactId>
      <version>0.14.4</version>
    </dependency>
    <!-- The formatter. -->
    <dependency>
      <groupId>com.palantir.javaformat</groupId>
      <artifactId>palantir-java-format</artifactId>
      <version>2.103.0</version>
    </dependency>
    <!-- JUnit in one jar, which runs without Maven. -->
    <dependency>
      <groupId>org.junit.platform</groupId>
      <artifactId>junit-platform-console-standalone</artifactId>
      <version>6.1.3</version>
    </dependency>
    <!-- JSON, for the driver and the vectors. -->
    <dependency>
      <groupId>com.google.code.gson</groupId>
      <artifactId>gson</artifactId>
      <version>2.15.0</version>
    </dependency>
    <!-- The OpenTelemetry SDK with in-memory exporters, for the tests of OpenTelemetryListener. -->
    <dependency>
      <groupId>io.opentelemetry</groupId>
      <artifactId>opentelemetry-sdk-testing</artifactId>
      <version>1.69.1</version>
    </dependency>
  </dependencies>
</project>
