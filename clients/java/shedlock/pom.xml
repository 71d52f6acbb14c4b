<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>redlockd</groupId>
    <artifactId>redlockd-parent</artifactId>
    <version>0.3.0</version>
  </parent>
  <artifactId>redlockd-shedlock</artifactId>
  <description>ShedLock LockProvider for redlockd</description>

  <dependencies>
    <dependency>
      <groupId>redlockd</groupId>
      <artifactId>redlockd-client</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>net.javacrumbs.shedlock</groupId>
      <artifactId>shedlock-core</artifactId>
      <version>${shedlock.version}</version>
      <scope>provided</scope>
    </dependency>
  </dependencies>

  <build>
    <plugins>
      <plugin>
        <groupId>org.moditect</groupId>
        <artifactId>moditect-maven-plugin</artifactId>
      </plugin>
    </plugins>
  </build>
</project>
