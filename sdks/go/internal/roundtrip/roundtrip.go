// Package roundtrip checks that a value survives its encoding as JSON.
package roundtrip

import (
	"bytes"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"sync"

	"google.golang.org/protobuf/proto"
)

// Check decodes the JSON of a value into a new one of its type. The error names the first field that differs.
func Check(value any, encoded []byte) error {
	saved := reflect.Indirect(reflect.ValueOf(value))
	if !saved.IsValid() {
		return errors.New("it is nil")
	}
	loaded := reflect.New(saved.Type())
	if err := json.Unmarshal(encoded, loaded.Interface()); err != nil {
		return err
	}
	if path, differs := (visited{}).compare(saved, loaded.Elem()); differs {
		return fmt.Errorf("%s%s changes when it is encoded as JSON and decoded", saved.Type().Name(), path)
	}
	return nil
}

// visited holds the pairs of pointers that were compared, so that a cycle ends.
type visited map[[2]any]bool

// compare is like reflect.DeepEqual, but ignores what isn't state: locks, transient fields, whether an empty
// collection is nil, and the representation of times and numbers.
func (v visited) compare(a, b reflect.Value) (path string, differs bool) {
	if !a.IsValid() || !b.IsValid() {
		return "", a.IsValid() != b.IsValid()
	}
	if a.Type() != b.Type() {
		return "", true
	}
	a, b = accessible(a), accessible(b)
	if isEqual, isKnown := compareByMeaning(a.Addr(), b.Addr()); isKnown {
		return "", !isEqual
	}
	switch a.Kind() {
	case reflect.Pointer:
		pair := [2]any{a.Interface(), b.Interface()}
		if v[pair] {
			return "", false
		}
		v[pair] = true
		return v.compare(a.Elem(), b.Elem())
	case reflect.Interface:
		return v.compare(a.Elem(), b.Elem())
	case reflect.Struct:
		for i := range a.NumField() {
			if field := a.Type().Field(i); field.Tag.Get("quorate") != "transient" {
				if path, differs := v.compare(a.Field(i), b.Field(i)); differs {
					return "." + field.Name + path, true
				}
			}
		}
		return "", false
	case reflect.Slice, reflect.Array:
		for i := range min(a.Len(), b.Len()) {
			if path, differs := v.compare(a.Index(i), b.Index(i)); differs {
				return fmt.Sprintf("[%d]%s", i, path), true
			}
		}
		return "", a.Len() != b.Len()
	case reflect.Map:
		for key, item := range a.Seq2() {
			if path, differs := v.compare(item, b.MapIndex(key)); differs {
				return fmt.Sprintf("[%v]%s", key, path), true
			}
		}
		return "", a.Len() != b.Len()
	case reflect.Func, reflect.Chan:
		return "", a.IsNil() != b.IsNil()
	}
	return "", !a.Equal(b)
}

// accessible returns a value that has an address and whose methods can be called, even for an unexported field.
func accessible(value reflect.Value) reflect.Value {
	if value.CanAddr() {
		return reflect.NewAt(value.Type(), value.Addr().UnsafePointer()).Elem()
	}
	copied := reflect.New(value.Type()).Elem()
	copied.Set(value)
	return copied
}

// compareByMeaning compares the targets of two pointers, if their type has several representations of one value.
func compareByMeaning(a, b reflect.Value) (isEqual, isKnown bool) {
	switch saved := a.Interface().(type) {
	case *sync.Mutex, *sync.RWMutex:
		return true, true
	case *[]byte:
		return bytes.Equal(*saved, b.Elem().Bytes()), true
	case *json.RawMessage:
		first, _ := json.Marshal(saved)
		second, _ := json.Marshal(b.Interface())
		return bytes.Equal(first, second), true
	case proto.Message:
		// A struct that only embeds a message has other fields too.
		if t := a.Type().Elem(); t.Kind() == reflect.Struct && t.NumField() > 0 && t.Field(0).Name == "state" {
			return proto.Equal(saved, b.Interface().(proto.Message)), true
		}
	case encoding.TextUnmarshaler: // A scalar, such as a time or a decimal. An entity's Equal may compare only ids.
		for name, whenEqual := range map[string]any{"Equal": true, "Cmp": 0} {
			method := a.MethodByName(name)
			for _, other := range []reflect.Value{b, b.Elem()} {
				want := reflect.FuncOf([]reflect.Type{other.Type()}, []reflect.Type{reflect.TypeOf(whenEqual)}, false)
				if method.IsValid() && method.Type() == want {
					return method.Call([]reflect.Value{other})[0].Interface() == whenEqual, true
				}
			}
		}
	}
	return false, false
}
