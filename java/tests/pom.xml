<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>dev.rsc</groupId>
    <artifactId>rsc-parent</artifactId>
    <version>0.12.0</version>
  </parent>
  <artifactId>rsc-tests</artifactId>
  <description>The starter's tests, which each module runs on its version of Spring Boot.</description>
  <packaging>pom</packaging>

  <modules>
    <module>boot3</module>
    <module>boot4</module>
  </modules>

  <build>
    <testSourceDirectory>${project.basedir}/../src</testSourceDirectory>
  </build>
</project>
