<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>dev.rsc</groupId>
  <artifactId>rsc-example-build</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <description>Builds examples/java with the libraries of this tree, without installing them.</description>

  <modules>
    <module>../../java/client</module>
    <module>../../java/spring-boot-starter</module>
    <module>../../java/program</module>
    <module>../../examples/java</module>
  </modules>
</project>
