package dev.rsc;

import java.io.IOException;
import java.lang.reflect.Type;

/**
 * Converts payloads to and from the bytes of the field {@code data}. It must be safe for concurrent calls.
 *
 * <p>A {@code byte[]} payload is the field itself, and passes through no codec.
 */
public interface Codec {
    /** Encodes a payload. Only the text of a {@link ConfigException} is logged, because others may quote it. */
    byte[] encode(Object payload) throws IOException;

    /**
     * Decodes a payload. A {@link PermanentException} or {@link DeclinedException} works as in a handler.
     *
     * <p>Only their texts and that of a {@link DecodeException} are logged and stored, because others may quote the
     * data.
     */
    Object decode(byte[] data, Type type) throws IOException;
}
