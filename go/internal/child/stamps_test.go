package child

import "testing"

func TestStampNamesTheCallThatItOvertakes(t *testing.T) {
	var stamps Stamps
	early := stamps.Begin()
	stamps.NoteFailures(3)
	late := stamps.Begin()

	if got, want := late.Stamp(), (Stamp{Seen: 3, SeenByAll: 0}); got != want {
		t.Errorf("beside an earlier call: got %v, want %v", got, want)
	}
	if got, want := early.Stamp(), (Stamp{Seen: 0, SeenByAll: 0}); got != want {
		t.Errorf("the earlier call: got %v, want %v", got, want)
	}
	early.End()
	if got, want := late.Stamp(), (Stamp{Seen: 3, SeenByAll: 3}); got != want {
		t.Errorf("after the earlier call: got %v, want %v", got, want)
	}
}
