package dev.rsc.spring;

import dev.rsc.ClientBuilder;
import dev.rsc.Codec;
import dev.rsc.RscProducer;
import io.micrometer.observation.ObservationRegistry;

/** Completes the builders of all clients of one application. */
record Clients(Servers servers, RscProperties properties, Codec codec, ObservationRegistry observations) {
    <B extends ClientBuilder<B>> B configure(B builder) {
        servers.connect(builder);
        return builder.codec(codec).program(properties.programPath());
    }

    RscProducer producer(String stream) {
        var builder = configure(RscProducer.builder(stream));
        properties.producer().applyTo(builder);
        return builder.build();
    }
}
