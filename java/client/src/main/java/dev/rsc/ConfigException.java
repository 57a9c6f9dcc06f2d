package dev.rsc;

/** An option is out of range, or a name, URL or file is invalid. */
public class ConfigException extends RscException {
    public ConfigException(String message) {
        super(message);
    }
}
