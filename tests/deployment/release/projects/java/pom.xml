<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId>
  <artifactId>application</artifactId>
  <version>1</version>

  <!-- The adapters depend on the client, so Maven resolves every artifact of the package. -->
  <dependencies>
    <dependency>
      <groupId>redlockd</groupId>
      <artifactId>redlockd-shedlock</artifactId>
      <version>${redlockd.version}</version>
    </dependency>
    <dependency>
      <groupId>redlockd</groupId>
      <artifactId>redlockd-spring-integration</artifactId>
      <version>${redlockd.version}</version>
    </dependency>
  </dependencies>
</project>
