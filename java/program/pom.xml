<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>dev.rsc</groupId>
    <artifactId>rsc-parent</artifactId>
    <version>0.12.0</version>
  </parent>
  <artifactId>rsc-program</artifactId>
  <description>The rsc program, in one jar for each platform. scripts/java pack sets the properties.</description>
  <packaging>pom</packaging>

  <build>
    <plugins>
      <plugin>
        <artifactId>maven-jar-plugin</artifactId>
        <executions>
          <execution>
            <goals>
              <goal>jar</goal>
            </goals>
            <configuration>
              <classifier>${program.platform}</classifier>
              <classesDirectory>${program.directory}</classesDirectory>
            </configuration>
          </execution>
        </executions>
      </plugin>
    </plugins>
  </build>
</project>
