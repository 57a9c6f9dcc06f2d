package dev.rsc;

import java.io.IOException;
import java.lang.reflect.Type;

/** Converts payloads to and from the bytes of the field {@code data}. It must be safe for concurrent calls. */
public interface Codec {
    byte[] encode(Object payload) throws IOException;

    /** Only the text of a {@link DecodeException} is logged and stored, because others may quote the data. */
    Object decode(byte[] data, Type type) throws IOException;
}
