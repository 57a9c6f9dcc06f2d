package dev.rsc.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Inherited;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;
import org.springframework.context.annotation.Import;

/**
 * Gives a {@code @SpringBootTest} temporary servers, on which the listeners' streams and groups exist.
 *
 * <p>All configured addresses and credentials are ignored. Inject {@link RscTestServers} to wait for the listeners. It
 * needs {@code redis-server} or {@code valkey-server} on {@code PATH}, but no Docker.
 */
@Documented
@Inherited
@Target(ElementType.TYPE)
@Retention(RetentionPolicy.RUNTIME)
@Import(RscTestServers.class)
public @interface RscTest {}
