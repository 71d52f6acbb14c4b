<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>redlockd</groupId>
  <artifactId>redlockd-parent</artifactId>
  <version>0.2.0</version>
  <packaging>pom</packaging>
  <description>Java client for the redlockd distributed lock service</description>

  <modules>
    <module>client</module>
    <module>shedlock</module>
    <module>spring-integration</module>
  </modules>

  <properties>
    <maven.compiler.release>17</maven.compiler.release>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
    <grpc.version>1.85.1</grpc.version>
    <!-- Code from this protoc runs on the protobuf runtimes 3.25 and 4. -->
    <protoc.version>3.25.8</protoc.version>
    <shedlock.version>6.6.1</shedlock.version>
    <slf4j.version>2.0.17</slf4j.version>
    <spring-integration.version>7.2.0</spring-integration.version>
  </properties>

  <build>
    <pluginManagement>
      <plugins>
        <plugin>
          <artifactId>maven-compiler-plugin</artifactId>
          <version>3.16.0</version>
        </plugin>
        <plugin>
          <artifactId>maven-install-plugin</artifactId>
          <version>3.2.0</version>
        </plugin>
        <plugin>
          <artifactId>maven-jar-plugin</artifactId>
          <version>3.5.1</version>
        </plugin>
        <plugin>
          <artifactId>maven-resources-plugin</artifactId>
          <version>3.5.0</version>
        </plugin>
        <plugin>
          <artifactId>maven-surefire-plugin</artifactId>
          <version>3.6.1</version>
        </plugin>
      </plugins>
    </pluginManagement>
  </build>

  <profiles>
    <!-- Adds the tests, the conformance driver and the linters. Users do not need these. -->
    <profile>
      <id>dev</id>
      <modules>
        <module>conformance</module>
        <module>tests</module>
      </modules>
      <build>
        <plugins>
          <plugin>
            <artifactId>maven-compiler-plugin</artifactId>
            <configuration>
              <!-- "try" warns about a lease that its try block does not refer to. -->
              <compilerArgs>
                <arg>-Xlint:all,-try,-processing,-path</arg>
                <arg>-Werror</arg>
              </compilerArgs>
            </configuration>
          </plugin>
          <!-- One run checks all modules and the example. -->
          <plugin>
            <artifactId>maven-checkstyle-plugin</artifactId>
            <version>3.6.0</version>
            <inherited>false</inherited>
            <dependencies>
              <dependency>
                <groupId>com.puppycrawl.tools</groupId>
                <artifactId>checkstyle</artifactId>
                <version>12.3.1</version>
              </dependency>
            </dependencies>
            <executions>
              <execution>
                <phase>test</phase>
                <goals>
                  <goal>check</goal>
                </goals>
                <configuration>
                  <configLocation>google_checks.xml</configLocation>
                  <violationSeverity>warning</violationSeverity>
                  <sourceDirectories>
                    <directory>${project.basedir}</directory>
                  </sourceDirectories>
                  <excludes>**/target/**</excludes>
                </configuration>
              </execution>
            </executions>
          </plugin>
        </plugins>
      </build>
    </profile>
  </profiles>
</project>
