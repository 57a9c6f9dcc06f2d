package rsc

import (
	"cmp"
	jsonv1 "encoding/json"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"reflect"
	"strings"
)

var decodeOptions = json.JoinOptions(
	// Otherwise an untagged field Cents would read {"cents": 1200} as 0.
	json.MatchCaseInsensitiveNames(true),
	// Otherwise "_id" would match the field ID.
	jsonv1.MatchCaseSensitiveDelimiter(true),
	// Node and Python write a lone surrogate for a text that was cut within an emoji.
	jsontext.AllowInvalidUTF8(true),
	jsonv1.FormatDurationAsNano(true),
)

// decodeJSON keeps the last value of a repeated name, as other languages do. Allowing duplicates in
// the options would also let "ID" overwrite "id", which other languages keep apart.
func decodeJSON[T any](data string, payload *T) error {
	err := json.Unmarshal([]byte(data), payload, decodeOptions)
	if !errors.Is(err, jsontext.ErrDuplicateName) {
		return err
	}
	unique, err := withoutRepeatedNames(data)
	if err != nil {
		return err
	}
	*payload = *new(T)
	return json.Unmarshal(unique, payload, decodeOptions)
}

func withoutRepeatedNames(data string) ([]byte, error) {
	// The decoder below would ignore text after the value.
	err := json.Unmarshal([]byte(data), new(jsontext.Value), decodeOptions, jsontext.AllowDuplicateNames(true))
	if err != nil {
		return nil, err
	}
	decoder := jsonv1.NewDecoder(strings.NewReader(data))
	decoder.UseNumber()
	var value any
	if err := decoder.Decode(&value); err != nil {
		return nil, err
	}
	return jsonv1.Marshal(value)
}

// decodeError wraps its cause, but leaves out the cause's text. That text can quote personal data,
// and a handler's error is logged and stored.
type decodeError struct {
	messageID   string
	payloadType reflect.Type
	cause       error
}

func (e *decodeError) Error() string {
	return fmt.Sprintf("%v of message %s: %s", ErrDecode, e.messageID, e.problem())
}

func (e *decodeError) Unwrap() []error { return []error{ErrDecode, e.cause} }

func (e *decodeError) problem() string {
	if mismatch, ok := errors.AsType[*json.SemanticError](e.cause); ok {
		kind := cmp.Or(kindNames[mismatch.JSONKind], "value")
		place := placeOf(e.payloadType, mismatch.JSONPointer)
		return fmt.Sprintf("the JSON %s at %s does not fit %v%s", kind, place, mismatch.GoType, faultOfType(mismatch))
	}
	syntax, ok := errors.AsType[*jsontext.SyntacticError](e.cause)
	if !ok {
		return fmt.Sprintf("an error of the type %T", e.cause)
	}
	if errors.Is(syntax, jsontext.ErrDuplicateName) {
		place := placeOf(e.payloadType, syntax.JSONPointer)
		return fmt.Sprintf("two names match the field %s; add case:strict to its json tag", place)
	}
	return fmt.Sprintf("invalid JSON at byte %d", syntax.ByteOffset)
}

var kindNames = map[jsontext.Kind]string{
	'n': "null", 't': "boolean", 'f': "boolean", '"': "string", '0': "number", '{': "object", '[': "array",
}

// faultOfType returns the cause's text only if an empty object has the same one. Such a text describes
// the type, as for a struct without exported fields, and cannot quote the payload.
func faultOfType(mismatch *json.SemanticError) string {
	if mismatch.GoType == nil || mismatch.Err == nil {
		return ""
	}
	err := json.Unmarshal([]byte("{}"), reflect.New(mismatch.GoType).Interface(), decodeOptions)
	ofEmpty, ok := errors.AsType[*json.SemanticError](err)
	if !ok || ofEmpty.Err == nil || ofEmpty.Err.Error() != mismatch.Err.Error() {
		return ""
	}
	return ": " + ofEmpty.Err.Error()
}

// placeOf returns a pointer with * for each name that is no struct's field, such as a map's key.
func placeOf(current reflect.Type, pointer jsontext.Pointer) string {
	var place string
	for token := range pointer.Tokens() {
		for current.Kind() == reflect.Pointer {
			current = current.Elem()
		}
		switch current.Kind() {
		case reflect.Slice, reflect.Array:
			// A type with its own decoding may read an object.
			if strings.Trim(token, "0123456789") != "" {
				return place + "/*"
			}
			current = current.Elem()
		case reflect.Map:
			token = "*"
			current = current.Elem()
		default:
			if current = fieldType(current, token); current == nil {
				return place + "/*"
			}
		}
		place += "/" + token
	}
	return cmp.Or(place, "the top level")
}

// fieldType returns nil unless parent is a struct with a field of this JSON name.
func fieldType(parent reflect.Type, name string) reflect.Type {
	if parent.Kind() != reflect.Struct {
		return nil
	}
	for _, field := range reflect.VisibleFields(parent) {
		tagged, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		if strings.EqualFold(cmp.Or(tagged, field.Name), name) {
			return field.Type
		}
	}
	return nil
}
