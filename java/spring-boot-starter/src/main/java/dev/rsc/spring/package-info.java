/**
 * The starter for Spring Boot. Consume with {@link dev.rsc.spring.RscListener}, publish with {@link
 * dev.rsc.spring.RscTemplate}, and test with {@link dev.rsc.spring.RscTest}.
 */
package dev.rsc.spring;
