package uncached

import (
	"strconv"
	"testing"
	"testing/synctest"

	driver "cacheservice/driver/v1"
)

func TestReportsAddUpAndAreBoundedWhileOthersAreInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sent := make(chan []*driver.ReleaseLeaseRequest)
		reports := Reports{Send: func(requests []*driver.ReleaseLeaseRequest) { sent <- requests }}
		reports.Add("first", NoTenant)
		synctest.Wait()
		for range 3 {
			for number := range 2 * maxWaiting {
				reports.Add(strconv.Itoa(number), LostLease)
			}
		}
		if first := <-sent; len(first) != 1 || first[0].Key != "first" || first[0].Uncached.Reason != NoTenant {
			t.Errorf("got %v first", first)
		}
		waited := <-sent
		if len(waited) != maxWaiting || waited[0].Uncached.Calls != 3 {
			t.Errorf("got %d reports, such as %v", len(waited), waited[0])
		}
		synctest.Wait()
		reports.Add("last", Declined)
		if last := <-sent; len(last) != 1 {
			t.Errorf("got %v last", last)
		}
	})
}
